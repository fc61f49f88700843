"""Fenced locks and elections for threads."""

import math
import threading
from collections.abc import Iterable
from functools import partial

from . import _etcd_pb2 as etcd
from ._client import Client, core_of
from ._core import as_bytes
from ._lock_base import Changes, LockBase
from ._session import Session
from ._table import Acquisition
from ._watch import Watch
from .v1.watch_pb2 import KeyValue

_SORT_ASCENDING = 1
_SORT_BY_CREATION = 2


class Lock(LockBase):
    """A fair mutex, or with a `value` a candidacy in an election. Threads that share it take turns.

    A `with` block raises LostError at its end if the lock is no longer protected, unless it only polls `protected` and
    has seen the loss that way. It returns a `Guard`, which other threads need in order to write under the lock.
    """

    def __init__(self, session: Session, name: str, *, value: bytes = b"") -> None:
        if not isinstance(session, Session):
            raise TypeError("conclave.Lock needs a conclave.Session; conclave.aio has the lock for asyncio")
        super().__init__(session, name, value)

    @property
    def lost(self) -> threading.Event:
        """An event that is set, and stays set, when this acquisition first stops being protected."""
        return self._lost_signal().event

    def acquire(self, timeout: float | None = math.inf) -> Guard:
        """Wait for the lock, for `timeout` seconds at most. With 0, do not queue.

        Raise HeldError if the time passes, UnavailableError if it passes in an outage, or LostError.
        """
        return Guard(self, self._acquire(timeout))

    def release(self) -> None:
        """Release the lock. If no member responds, the session completes that in the background.

        Raise LostError if the cluster no longer accepts the client's credentials.
        """
        entry = self._releasable()
        self._table.release(entry)
        self._await_release(entry)
        self._check_release()

    def cancel(self) -> None:
        """Abandon all calls of `acquire`, from any thread. Those that wait raise CancelledError.

        If the latest call was already granted, its lock is released, unless a `with` block uses it.
        """
        self._core.check_process()
        with self._table.mutex:
            self._owners.is_contested = True
            for entry in self._acquisitions:
                if not entry.token or (entry is self._acquisitions[-1] and not entry.is_in_block):
                    self._table.release(entry)

    def put(self, key: str | bytes, value: str | bytes) -> None:
        """Write a key only if the lock is still held, or raise LostError."""
        self.write({as_bytes(key): as_bytes(value)})

    def write(self, changes: Changes) -> None:
        """Like `put`, for several keys in one transaction. A value of None deletes its key."""
        self._write(self._require(self._own()), changes)

    def __enter__(self) -> Guard:
        self._owners.is_contested = True
        # A block takes over what its own thread has acquired, as in `lock.acquire(5)` followed by `with lock:`.
        entry = self._own() or self._acquire(None)
        self._enter_block(entry)
        self._session._polled.is_lost = False
        return Guard(self, entry)

    def __exit__(self, error_type: object = None, *_: object) -> None:
        if self._core.is_inherited:
            return
        entry, loss = self._leave_block()
        has_seen_loss = entry.is_loss_polled or getattr(self._session._polled, "is_lost", False)
        if loss is None:
            self._await_release(entry)
        elif error_type is None and not (entry.only_polls and has_seen_loss):
            raise loss

    def _acquire(self, timeout: float | None) -> Acquisition:
        entry, limit = self._prepare(timeout)
        try:
            self._enqueue(entry)
            if not entry.settled.wait(limit):
                entry.gone.wait(self._give_up(entry))
                raise self._timeout_error(entry)
            self._check_grant(entry)
            return entry
        except BaseException:
            self._table.release(entry)
            raise

    def _await_release(self, entry: Acquisition) -> None:
        if not self._session._early_release:
            entry.gone.wait(self._core.timeout)

    def _caller(self) -> object:
        return threading.current_thread()


class Guard(Lock):
    """One acquisition of a lock, for use in any thread. One `with` block may take it over, and releases it."""

    def __init__(self, lock: Lock, granted: Acquisition) -> None:
        super().__init__(lock._session, lock._name, value=lock._value)
        self._become_guard(lock, granted)


def leader(client: Client, election: str) -> bytes | None:
    """Return the value of an election's leader, or None if there is no leader."""
    core = core_of(client)
    first, end = core.children(election)
    request = etcd.RangeRequest(
        key=first, range_end=end, limit=1, sort_order=_SORT_ASCENDING, sort_target=_SORT_BY_CREATION
    )
    return _leader_value(first, core.read_range(request).kvs)


def watch_leader(client: Client, election: str) -> Watch[bytes | None]:
    """Follow the result of `leader`."""
    prefix, end = core_of(client).children(election)
    return Watch(client, (prefix, end), partial(_leader_value, prefix))


def _leader_value(prefix: bytes, queue: Iterable[KeyValue]) -> bytes | None:
    oldest = min(queue, key=lambda kv: kv.create_revision, default=None)
    if oldest is None:
        return None
    # Unlike a service record, a candidate's key is named after its lease. Node's etcd3 writes that in decimal.
    # In the key of a nested election, the lease comes in a later segment.
    segments = oldest.key.removeprefix(prefix).split(b"/")
    spellings = (b"%x" % oldest.lease, b"%x" % (oldest.lease % 2**64), b"%d" % oldest.lease)
    return oldest.value if any(segment.lstrip(b"0") in spellings for segment in segments) else None
