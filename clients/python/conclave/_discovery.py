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
    return _InstancesWatch(client, service)


def watch_service_changes(client: Client, service: str) -> Watch[ServiceChanges]:
    """Yield all instances, even if there are none, and then the net changes since the previous item."""
    return _ChangesWatch(client, service)


class _ServiceWatch[T](Watch[T]):
    def __init__(self, client: Client, service: str) -> None:
        prefix, end = core_of(client).children(service)
        self._roster = Roster(prefix)
        self._start(client, (prefix, end))


class _InstancesWatch(_ServiceWatch[list[Instance]]):
    def _take_new(self) -> list[list[Instance]]:
        changed = self._mirror.take_changes()
        if changed is None or (self._last and not changed):
            return []
        self._roster.apply(changed)
        current = self._roster.instances()
        return [[_copy(instance) for instance in current]] if self._store(current) else []


class _ChangesWatch(_ServiceWatch[ServiceChanges]):
    def _take_new(self) -> list[ServiceChanges]:
        changed = self._mirror.take_changes()
        if changed is None:
            return []

        is_first = not self._last
        changes = self._roster.apply(changed)
        updated = {name: _copy(instance) for name, instance in changes.items() if instance}
        self._last = [ServiceChanges(updated, [name for name in changes if name not in updated])]
        return self._last if is_first or changes else []


def _copy(instance: Instance) -> Instance:
    return Instance(instance.address, instance.weight, instance.zone, instance.healthy, instance.labels.copy())
