"""Turns a service's keys into instances, and decodes each record only once."""

import re
from collections.abc import Mapping
from operator import attrgetter, itemgetter
from typing import NamedTuple

from ._errors import log
from ._record import Instance, decode
from .v1.watch_pb2 import KeyValue


class _Decoded(NamedTuple):
    value: bytes
    id: str = ""
    # None if the record is invalid or belongs to a nested service.
    instance: Instance | None = None


class _Registered(NamedTuple):
    position: tuple[int, bytes]
    rank: tuple[bool, int]
    instance: Instance


class Roster:
    """Registrations that share an address share an ID. The latest record that takes calls stands for them."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._by_key: dict[bytes, _Decoded] = {}
        # By ID, and then by key.
        self._registered: dict[str, dict[bytes, _Registered]] = {}
        # For each ID, the position of its oldest key, and its instance.
        self._merged: dict[str, tuple[tuple[int, bytes], Instance]] = {}

    def instances(self) -> list[Instance]:
        """Return the instances, oldest first, without copying them."""
        return [instance for _, instance in sorted(self._merged.values(), key=itemgetter(0))]

    def apply(self, kvs: Mapping[bytes, KeyValue | None]) -> dict[str, Instance | None]:
        """Adopt changed keys, and return the instances that now differ, by ID. In both, None means a removal."""
        touched: set[str] = set()
        for key, kv in kvs.items():
            decoded = self._by_key.pop(key, None)
            if decoded and decoded.instance:
                del self._registered[decoded.id][key]
                touched.add(decoded.id)
            if kv is None:
                continue

            # Compare the values, because a restored cluster uses the same revisions for other writes.
            if decoded is None or decoded.value != kv.value:
                decoded = self._decode(key, kv.value)
            self._by_key[key] = decoded
            if instance := decoded.instance:
                rank = (instance.healthy and instance.weight > 0, kv.mod_revision)
                sharing = self._registered.setdefault(decoded.id, {})
                sharing[key] = _Registered((kv.create_revision, key), rank, instance)
                touched.add(decoded.id)

        changes: dict[str, Instance | None] = {}
        for name in sorted(touched):
            former = self._merged[name][1] if name in self._merged else None
            if (current := self._merge(name)) != former:
                changes[name] = current
        return changes

    def _merge(self, name: str) -> Instance | None:
        oldest_first = sorted(self._registered[name].values())
        if not oldest_first:
            del self._registered[name], self._merged[name]
            return None
        instance = max(oldest_first, key=attrgetter("rank")).instance
        self._merged[name] = (oldest_first[0].position, instance)
        return instance

    def _decode(self, key: bytes, value: bytes) -> _Decoded:
        instance = decode(value)
        if instance is None:
            log.warning("ignoring %r, which is not a service record", key)
            return _Decoded(value)
        name = key.removeprefix(self._prefix).decode(errors="surrogateescape")
        if name == instance.address or re.sub(r"#[0-9a-f]{16}\Z", "", name) == instance.address:
            return _Decoded(value, instance.address, instance)
        is_nested = "/" in name
        return _Decoded(value) if is_nested else _Decoded(value, name, instance)
