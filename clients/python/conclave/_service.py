"""Service registration."""

import math
import re
import threading
from dataclasses import replace
from typing import TypedDict, Unpack

from . import _clock
from . import _etcd_pb2 as etcd
from ._client import Client, Closable, core_of
from ._errors import ClosedError, ConclaveError, DeniedError, LostError, OutdatedLoginError, log
from ._lead import Backoff
from ._lock_base import is_under_lock
from ._record import Instance, encode
from ._session import Session
from ._threads import Signal, sleep, spawn_beside_caller
from ._watch import Mirror

_LOGIN_PAUSE_S = 1.0
_COMPARE_LEASE = 4
# This covers the TTL of a DNS answer, and a proxy's next lookup.
_DEFAULT_DRAIN_S = 2.0


class InstanceChanges(TypedDict, total=False):
    weight: int
    zone: str
    healthy: bool
    labels: dict[str, str]


def choose_drain(requested: float | None) -> float:
    if requested is not None:
        return requested
    # A leader must stop serving when it loses its lock, and a drain would keep its successor waiting.
    return 0.0 if is_under_lock() else _DEFAULT_DRAIN_S


class Registration(Closable):
    """Keeps an instance registered until it is closed, also after a lost session or a deleted key.

    Closing removes the instance, and then waits for `drain` seconds, in which callers learn of the removal. The program
    should serve until then. The default is 2 s, or 0 if the caller leads or holds a lock when it registers.
    """

    def __init__(
        self, client: Client, service: str, instance: Instance, *, ttl: float = 10.0, drain: float | None = None
    ) -> None:
        drain = choose_drain(drain)
        if not 0 <= drain <= 86400:
            raise ValueError("drain must be 0 to 86400 seconds")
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
        self._client = client
        self._core = core_of(client)
        self._key = self._core.key(f"{service}/{instance.address}")
        self._ttl = ttl
        self._drain = drain
        # When the drain ends. Closing again does not start another one.
        self._drained_at = math.inf
        self._is_published = False
        # Until then, the user needs no permission for the spare key.
        self._has_used_spare = False
        # Held during each write, so that an older record cannot overtake a newer one.
        self._mutex = threading.RLock()
        self._closed = Signal()
        self._wake = Signal()

        self._session = self._open_session()
        try:
            self._publish()
        except BaseException:
            self._session.close()
            raise
        self._mirror = Mirror(self._core, (self._key, b""), self._wake, may_be_large=False)
        spawn_beside_caller("registration", self._keep)

    def update(self, **changes: Unpack[InstanceChanges]) -> None:
        """Change fields of the instance. After a ConclaveError, the registration keeps trying in the background."""
        self._core.check_process()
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
        """Remove the instance, and wait until the drain has ended."""
        if self._core.is_inherited:
            return
        self._closed.set()
        with self._mutex:
            self._mirror.close()
            self._session.close()
            self._drained_at = min(self._drained_at, _clock.now() + self._drain)
        if self._drain:
            sleep(self._drained_at - _clock.now())

    def _open_session(self) -> Session:
        session = Session(self._client, ttl=self._ttl)
        session._table.ended.listen(self._wake.set)
        return session

    def _publish(self) -> None:
        self._is_published = False
        if self._session.ended:
            self._session = self._open_session()
        try:
            self._write()
        except OutdatedLoginError:
            raise  # This says nothing about the permission for the spare key.
        except DeniedError:
            self._has_used_spare = False
            raise
        except LostError:
            self._session.close()
            raise
        self._is_published = True

    def _write(self) -> None:
        """Store the record in the address's main key, or in a spare one while another registration owns that.

        Workers that share an address therefore never remove each other.
        """
        lease = self._session.id
        spare = b"%s#%016x" % (self._key, lease)
        claim = [etcd.RequestOp(put=etcd.PutRequest(key=self._key, value=self._record, lease=lease))]
        if self._has_used_spare:
            claim.append(etcd.RequestOp(delete=etcd.DeleteRangeRequest(key=spare)))

        for owner in 0, lease:
            is_owner = etcd.Compare(target=_COMPARE_LEASE, key=self._key, lease=owner)
            if self._core.transact(etcd.TxnRequest(compare=[is_owner], success=claim)):
                return
        self._has_used_spare = True
        put = etcd.PutRequest(key=spare, value=self._record, lease=lease)
        self._core.transact(etcd.TxnRequest(success=[etcd.RequestOp(put=put)]))

    def _keep(self) -> None:
        backoff = Backoff()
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
                # A refused password has its own long pause, which a new password ends early.
                self._closed.wait(_LOGIN_PAUSE_S if isinstance(error, OutdatedLoginError) else backoff.after(error))
                self._core.login.await_new_password(self._closed)
                self._wake.set()

    def _restore(self) -> None:
        if not self._is_published or self._session.ended or self._mirror.kvs == []:
            self._publish()
        if error := self._mirror.error:
            self._mirror = Mirror(self._core, (self._key, b""), self._wake, may_be_large=False)
            raise error
