"""Lists and follows the instances of a service."""

from dataclasses import dataclass

from ._client import Client, core_of
from ._record import Instance
from ._roster import Roster
from ._watch import Watch


@dataclass(frozen=True)
class ServiceChanges:
    """The instances that are new or have changed, by ID, and the IDs of those that have left. No ID is in both.

    An instance's ID is its address, unless another client registered it under a name.
    """

    updated: dict[str, Instance]
    removed: list[str]


def instances(client: Client, service: str) -> list[Instance]:
    """Return the instances of a service, including unhealthy ones. Invalid records are logged and skipped."""
    core = core_of(client)
    prefix, end = core.children(service)
    kvs, _ = core.list_range(prefix, end)
    roster = Roster(prefix)
    roster.apply({kv.key: kv for kv in kvs})
    return roster.instances()


def watch_instances(client: Client, service: str) -> Watch[list[Instance]]:
    """Follow the result of `instances`. Each list is a private copy, so `watch_service_changes` is cheaper."""
    return _InstancesWatch(client, core_of(client).children(service))


def watch_service_changes(client: Client, service: str) -> Watch[ServiceChanges]:
    """Yield all instances, even if there are none, and then the net changes since the previous item."""
    return _ChangesWatch(client, core_of(client).children(service))


class _InstancesWatch(Watch[list[Instance]]):
    def __init__(self, client: Client, keys: tuple[bytes, bytes]) -> None:
        self._roster = Roster(keys[0])
        self._start(client, keys)

    def _update(self) -> bool:
        changed = self._mirror.take_changes()
        if changed is None or (self._last and not changed):
            return False
        self._roster.apply(changed)
        return self._store(self._roster.instances())

    def _copy_of_last(self) -> list[Instance]:
        return [_copy(instance) for instance in self._last[0]]


class _ChangesWatch(Watch[ServiceChanges]):
    def __init__(self, client: Client, keys: tuple[bytes, bytes]) -> None:
        self._roster = Roster(keys[0])
        self._start(client, keys)

    def _update(self) -> bool:
        changed = self._mirror.take_changes()
        if changed is None:
            return False

        is_first = not self._last
        changes = self._roster.apply(changed)
        updated = {name: _copy(instance) for name, instance in changes.items() if instance}
        self._last = [ServiceChanges(updated, [name for name in changes if name not in updated])]
        return is_first or bool(changes)

    def _copy_of_last(self) -> ServiceChanges:
        return self._last[0]  # It consists of copies, and is never compared.


def _copy(instance: Instance) -> Instance:
    return Instance(instance.address, instance.weight, instance.zone, instance.healthy, instance.labels.copy())
