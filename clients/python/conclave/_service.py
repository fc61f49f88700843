"""Service registration and discovery."""

import re
import threading
from dataclasses import replace
from functools import partial
from typing import Self, TypedDict, Unpack

from . import _etcd_pb2 as etcd
from ._client import Client
from ._errors import ClosedError, ConclaveError, LostError, log
from ._record import Instance, decode, encode
from ._session import Session
from ._threads import Signal, spawn
from ._watch import Mirror, Watch
from .v1.watch_pb2 import KeyValue

_RETRY_PAUSE_S = 1.0


class InstanceChanges(TypedDict, total=False):
    weight: int
    zone: str
    healthy: bool
    labels: dict[str, str]


class Registration:
    """Keeps an instance registered until it is closed, also after a lost session or a deleted key."""

    def __init__(self, client: Client, service: str, instance: Instance, *, ttl: float = 10.0) -> None:
        if not service or not isinstance(service, str):
            raise ValueError("a registration needs a service name")
        self._record = encode(instance)
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}", service):
            log.warning(
                "DNS and the list of services omit %r, which is not a service name, "
                "until `conclavectl service expose` gives its prefix a name",
                service,
            )

        self._instance = instance
        self._key = client._key(f"{service}/{instance.address}")
        self._client = client
        self._ttl = ttl
        self._is_published = False
        # Held during each write, so that an older record cannot overtake a newer one.
        self._mutex = threading.RLock()
        self._closed = threading.Event()
        self._wake = Signal()

        self._session = self._open_session()
        try:
            self._publish()
        except BaseException:
            self._session.close()
            raise
        self._mirror = Mirror(client, (self._key, b""), self._wake)
        spawn("registration", self._keep)

    def update(self, **changes: Unpack[InstanceChanges]) -> None:
        """Change fields of the instance. After a ConclaveError, the registration keeps trying in the background."""
        self._client._check_process()
        with self._mutex:
            if self._closed.is_set():
                raise RuntimeError("the registration is closed")
            instance = replace(self._instance, **changes)
            if instance.address != self._instance.address:
                raise ValueError("another address needs another registration")
            self._record = encode(instance)
            self._instance = instance
            try:
                self._publish()
            finally:
                self._wake.set()

    def close(self) -> None:
        """Remove the instance."""
        if self._client._is_inherited:
            return
        self._closed.set()
        with self._mutex:
            self._mirror.close()
            self._session.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _open_session(self) -> Session:
        session = Session(self._client, ttl=self._ttl)
        session._table.ended.listen(self._wake.set)
        return session

    def _publish(self) -> None:
        self._is_published = False
        if self._session.ended:
            self._session = self._open_session()
        put = etcd.PutRequest(key=self._key, value=self._record, lease=self._session.id)
        try:
            self._client._transact(etcd.TxnRequest(success=[etcd.RequestOp(put=put)]))
        except LostError:
            self._session.close()
            raise
        self._is_published = True

    def _keep(self) -> None:
        while self._wake.wait():
            self._wake.clear()
            try:
                with self._mutex:
                    if self._closed.is_set():
                        return
                    self._restore()
            except ClosedError:
                return
            except ConclaveError as error:
                log.warning("cannot register %r, retrying: %s", self._key, error)
                self._closed.wait(_RETRY_PAUSE_S)
                self._wake.set()

    def _restore(self) -> None:
        # A key that another registration has overwritten is left alone until that one removes it.
        if not self._is_published or self._session.ended or self._mirror.kvs == []:
            self._publish()
        if error := self._mirror.error:
            self._mirror = Mirror(self._client, (self._key, b""), self._wake)
            raise error


def instances(client: Client, service: str) -> list[Instance]:
    """Return the instances of a service, including unhealthy ones. Invalid records are logged and skipped."""
    prefix, end = client._children(service)
    kvs, _ = client._list(prefix, end)
    return _decode_all(prefix, kvs)


def watch_instances(client: Client, service: str) -> Watch[list[Instance]]:
    """Follow the result of `instances`."""
    prefix, end = client._children(service)
    return Watch(client, (prefix, end), partial(_decode_all, prefix))


def _decode_all(prefix: bytes, kvs: list[KeyValue]) -> list[Instance]:
    found = []
    for kv in sorted(kvs, key=lambda kv: kv.create_revision):
        instance = decode(kv.value)
        name = kv.key.removeprefix(prefix).decode(errors="replace")
        if instance is None:
            log.warning("ignoring %r, which is not a service record", kv.key)
        elif "/" not in name or name == instance.address:  # Otherwise it belongs to a nested service.
            found.append(instance)
    return found
