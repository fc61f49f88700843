"""Reads, writes and watches plain keys."""

from functools import partial

from . import _etcd_pb2 as etcd
from ._client import Client, core_of
from ._core import Core, as_bytes
from ._watch import Watch
from .v1.watch_pb2 import KeyValue


def get(client: Client, key: str | bytes) -> bytes | None:
    """Return the value of a key, or None if it does not exist."""
    core = core_of(client)
    return _only_value(list(core.read_range(etcd.RangeRequest(key=core.key(key))).kvs))


def get_prefix(client: Client, prefix: str | bytes) -> dict[bytes, bytes]:
    """Return the keys that start with `prefix` and their values, in the order of the keys and at one revision."""
    core = core_of(client)
    kvs, _ = core.list_range(*_prefix_range(core, prefix))
    return _values_by_key(core, kvs)


def put(client: Client, key: str | bytes, value: str | bytes) -> None:
    """Write a key. Retries apply the write at most once. After UnavailableError, it may or may not be applied."""
    core = core_of(client)
    write = etcd.PutRequest(key=core.key(key), value=as_bytes(value))
    core.transact(etcd.TxnRequest(success=[etcd.RequestOp(put=write)]))


def delete(client: Client, key: str | bytes) -> None:
    """Delete a key if it exists, in the manner of `put`."""
    core = core_of(client)
    deletion = etcd.DeleteRangeRequest(key=core.key(key))
    core.transact(etcd.TxnRequest(success=[etcd.RequestOp(delete=deletion)]))


def watch(client: Client, key: str | bytes) -> Watch[bytes | None]:
    """Follow the result of `get`."""
    return Watch(client, (core_of(client).key(key), b""), _only_value)


def watch_prefix(client: Client, prefix: str | bytes) -> Watch[dict[bytes, bytes]]:
    """Follow the result of `get_prefix`."""
    core = core_of(client)
    return Watch(client, _prefix_range(core, prefix), partial(_values_by_key, core))


def _prefix_range(core: Core, prefix: str | bytes) -> tuple[bytes, bytes]:
    first = core.namespace + as_bytes(prefix)
    if stem := first.rstrip(b"\xff"):
        return first, stem[:-1] + bytes([stem[-1] + 1])
    # A zero byte is the lowest key. As the end of a range, it means that there is no end.
    return first or b"\0", b"\0"


def _only_value(kvs: list[KeyValue]) -> bytes | None:
    return kvs[0].value if kvs else None


def _values_by_key(core: Core, kvs: list[KeyValue]) -> dict[bytes, bytes]:
    return dict(sorted((kv.key.removeprefix(core.namespace), kv.value) for kv in kvs))
