"""The steps of a lock that do not wait, which threads and asyncio share.

`conclave.Lock` and `conclave.aio.Lock` add the waiting. Their `acquire` calls `_prepare` and `_enqueue`, waits for the
grant, and calls `_give_up` after a timeout. It returns a *guard*: a second lock object for just that acquisition.
A `with` block returns a guard too. Any thread or task may use a guard.

Several threads or tasks may also use the lock object itself. For an acquisition that holds the lock, each has a role:

- The *owner* asked for it, or took it over in a `with` block.
- A *rival* is any other that has ever tried to acquire the same object. For a rival, the lock counts as not acquired.
  Otherwise, the `finally: lock.release()` after its failed attempt would release the owner's lock.
- Any other caller may read the token and release the lock, but only while the object has had a single owner. After
  that, the caller could be a former owner, which must not mistake its successor's acquisition for its own.

`asyncio.to_thread` spreads one holder's calls over many threads. So a thread that asyncio has lent is no rival, and
only rivals are restricted, until the object is *contested*: a `with` block has used it, two acquisitions have
overlapped, one was cancelled, or it serves asyncio tasks.

Only the owner may write without a guard. Suppose that a worker reads a value, its owner's block ends, another client
changes the value, and the owner acquires the lock again. With the new token, the worker's stale write would succeed.
"""

import math
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextvars import ContextVar
from weakref import WeakSet

from . import _clock
from . import _etcd_pb2 as etcd
from ._connection import ATTEMPT_TIMEOUT_S
from ._core import as_bytes, task_cancelled
from ._errors import ConclaveError, HandoverError, HeldError, LostError, UnavailableError
from ._session import Session
from ._table import Acquisition
from ._threads import Signal
from .v1.lock_session_pb2 import AcquireLock, LockEvent

Changes = Mapping[str, str | bytes | None] | Mapping[bytes, str | bytes | None]
_COMPARE_CREATE_REVISION = 1
# The ID of the thread that has last asked for a lock in this context.
_acquiring_thread: ContextVar[int | None] = ContextVar("conclave_acquiring_thread", default=None)
# The first of the locks that the current thread or task holds.
_outermost: ContextVar[weakref.ref[Acquisition]] = ContextVar("conclave_outermost")


def is_under_lock() -> bool:
    """Return whether the caller holds a lock or leads, or is a task that such a caller started."""
    reference = _outermost.get(None)
    entry = reference() if reference else None
    return entry is not None and entry.error is None


def _is_lent_thread() -> bool:
    """Whether this thread may have made its earlier attempts to acquire on behalf of other code."""
    # `to_thread` gives each call a new context. `run_in_executor` does not, but asyncio names its own pool's threads.
    return _acquiring_thread.get() != threading.get_ident() or threading.current_thread().name.startswith("asyncio_")


def _unreleased(entries: list[Acquisition]) -> list[Acquisition]:
    return [entry for entry in entries if not entry.is_released]


class _Owners:
    """Remembers whether a lock object and its guards have been held by no thread or task, by one, or by several."""

    def __init__(self) -> None:
        self.first: object = None
        self._has_others = False
        self.is_contested = False
        # Every thread and task that has tried to acquire the object, with or without success.
        self.contenders: WeakSet[object] = WeakSet()

    def add(self, owner: object) -> None:
        if self.first is None:
            self.first = owner
        elif owner is not self.first:
            self._has_others = True

    def is_only(self, owner: object) -> bool:
        return owner is self.first and not self._has_others


class LockBase(ABC):
    """Each thread or task that uses the object has its own acquisition, which queues in the cluster."""

    def __init__(self, session: Session, name: str, value: bytes) -> None:
        self._session = session
        self._core = session._core
        self._table = session._table
        self._name = name
        self._value = as_bytes(value)
        # Only `lead` sets this, because it stops its work on request.
        self._can_hand_over = False
        # This object's acquisitions, and those whose `with` block is still open. Both are in order of arrival.
        self._acquisitions: list[Acquisition] = []
        self._blocks: list[Acquisition] = []
        # A guard shares these two with the lock object that it came from.
        self._siblings = self._acquisitions
        self._owners = _Owners()
        # The acquisition for which this object is the guard, if it is one.
        self._guarded: Acquisition | None = None

    @property
    def token(self) -> int:
        """The fencing token, or 0 unless acquired. Every later holder has a higher one."""
        entry = self._current()
        return entry.token if entry and not entry.is_released else 0

    @property
    def key(self) -> bytes:
        """The key that represents the lock in the store."""
        entry = self._current()
        return entry.request.last.key.removeprefix(self._core.namespace) if entry else b""

    @property
    def protected(self) -> bool:
        """Whether the lock is held and cannot have expired. It can become true again after a short outage."""
        entry = self._current()
        if entry is None:
            return False
        is_protected = entry.error is None and self._session._is_protected
        entry.is_loss_polled = not is_protected
        if not is_protected:
            entry.lost.set()
        return is_protected

    @abstractmethod
    def _caller(self) -> object:
        """Return the running thread or task."""

    def _become_guard(self, lock: LockBase, granted: Acquisition) -> None:
        self._guarded = granted
        self._acquisitions = [granted]
        self._siblings = lock._siblings
        self._owners = lock._owners
        with self._table.mutex:
            self._owners.add(granted.owner)

    def _current(self) -> Acquisition | None:
        """Return the granted acquisition that this object stands for in the running thread or task."""
        caller = self._caller()
        granted = [entry for entry in self._acquisitions.copy() if entry.token and self._is_visible(entry, caller)]
        # Prefer an acquisition that is not released, and among those the caller's own.
        return min(granted, key=lambda entry: (entry.is_released, entry.owner is not caller), default=None)

    def _is_visible(self, entry: Acquisition, caller: object) -> bool:
        if entry is self._guarded or entry.owner is caller:
            return True
        if not self._owners.is_contested:
            return caller not in self._owners.contenders or _is_lent_thread()
        return self._owners.is_only(entry.owner) and caller not in self._owners.contenders

    def _own(self) -> Acquisition | None:
        """Return the unreleased acquisition that the caller owns or that this object guards."""
        entry = self._current()
        if entry is None or entry.is_released:
            return None
        return entry if entry is self._guarded or entry.owner is self._caller() else None

    def _require(self, entry: Acquisition | None) -> Acquisition:
        """Return `entry` if it is an unreleased acquisition, or raise RuntimeError."""
        self._core.check_process()
        if entry is not None and not entry.is_released:
            return entry
        message = f"lock {self._name!r} is not acquired"
        if any(other.token for other in _unreleased(self._acquisitions)):
            message += " by this thread or task; a holder's workers need the guard that `with` or `acquire` returns"
        raise RuntimeError(message)

    def _lost_signal(self) -> Signal:
        self._core.check_process()
        if entry := self._current():
            entry.only_polls = False
            return entry.lost
        if self._owners.first is None:
            raise RuntimeError(f"lock {self._name!r} is not acquired")
        # The caller may be a former owner, whose acquisition is no longer listed.
        ended = Signal()
        ended.set()
        return ended

    def _loss(self) -> LostError | None:
        """Return an error if this guard has been unprotected, even if its protection has returned since."""
        entry = self._guarded
        assert entry is not None
        return LostError(str(entry.error or f"lock {self._name!r} may have expired")) if entry.lost.is_set() else None

    def _check_never_lost(self) -> None:
        if loss := self._loss():
            raise loss

    def _check_no_handover(self, failure: Exception | None = None) -> None:
        """After the work of `lead` has ended, raise if it was asked to hand over and has not lost the lock."""
        if self._table.handover.is_set() and self.protected:
            raise HandoverError from failure

    def _check_grant(self, entry: Acquisition) -> None:
        """Raise unless a settled acquisition holds its lock now. Its caller may have woken long after the grant."""
        if entry.error:
            raise entry.error
        if self._table.handover.is_set():
            raise HandoverError
        if not self._session._is_protected:
            raise LostError(f"lock {self._name!r} may have expired since it was granted")
        if not is_under_lock():
            _outermost.set(weakref.ref(entry))

    def _prepare(self, timeout: float | None) -> tuple[Acquisition, float | None]:
        """Return a new acquisition, and the time to wait for it."""
        self._core.check_process()
        timeout = math.inf if timeout is None else timeout
        if math.isnan(timeout):
            raise ValueError("the timeout must be a number of seconds")
        request = AcquireLock(name=self._core.key(self._name), value=self._value, no_wait=timeout <= 0)
        request.can_hand_over = self._can_hand_over
        limit = self._core.timeout if request.no_wait else timeout
        entry = Acquisition(request, None, self._siblings)
        entry.lost.causes.append(lambda: self._core.is_inherited)
        self._assign_to_caller(entry)
        return entry, limit if limit < threading.TIMEOUT_MAX else None

    def _assign_to_caller(self, entry: Acquisition) -> None:
        entry.owner = self._caller()
        _acquiring_thread.set(threading.get_ident())
        if entry.owner is not None:
            with self._table.mutex:
                self._owners.contenders.add(entry.owner)

    def _enqueue(self, entry: Acquisition) -> None:
        with self._table.mutex:
            if any(other.owner is entry.owner for other in _unreleased(self._siblings)):
                raise RuntimeError(f"lock {self._name!r} is already acquired, and is not reentrant")
            self._siblings[:] = [*_unreleased(self._siblings), entry]
            if len(self._siblings) > 1:
                self._owners.is_contested = True
            if self._guarded:
                self._acquisitions[:] = [*_unreleased(self._acquisitions), entry]
            if entry.request.no_wait and entry.local_holder():
                raise HeldError(f"lock {self._name!r} is held by another thread or task")
            self._table.acquire(entry)

    def _give_up(self, entry: Acquisition) -> float:
        """Leave the queue after a timeout. Return how many seconds the caller should wait for the confirmation.

        If the member has not yet responded to the request, the cause may be a held lock or an outage. A confirmation
        of the release rules out the outage, so that `_timeout_error` can choose the right error.
        """
        self._table.release(entry)
        is_known = entry.request.no_wait or entry.request.HasField("last") or not self._session._is_connected
        return 0 if is_known else min(ATTEMPT_TIMEOUT_S, self._core.timeout)

    def _timeout_error(self, entry: Acquisition) -> ConclaveError:
        has_responded = entry.gone.is_set() or entry.request.last.state in (LockEvent.WAITING, LockEvent.HELD)
        if has_responded and self._session._is_connected and self._session._is_protected and not entry.request.no_wait:
            return HeldError(f"timed out waiting for lock {self._name!r}")
        return UnavailableError(f"no member responded in time to the request for lock {self._name!r}")

    def _releasable(self) -> Acquisition:
        entry = self._require(self._current())
        if entry.is_in_block and entry.owner is not self._caller():
            raise RuntimeError(f"lock {self._name!r} belongs to the `with` block of another thread or task")
        return entry

    def _check_release(self) -> None:
        if denial := self._session._denial:
            raise LostError(f"lock {self._name!r} cannot be released, and expires with its session: {denial}")

    def _enter_block(self, entry: Acquisition) -> None:
        self._core.check_process()
        with self._table.mutex:
            if entry.is_in_block:
                raise RuntimeError(f"lock {self._name!r} is already in use by a `with` block")
            if entry.error:
                self._table.release(entry)
                raise entry.error
            entry.is_in_block = True
            entry.owner = self._caller()
            self._owners.add(entry.owner)
            self._blocks.append(entry)

    def _leave_block(self) -> tuple[Acquisition, LostError | None]:
        """Start the release. Also return an error if another client may have held the lock during the block."""
        with self._table.mutex:
            own = [entry for entry in self._blocks if entry.owner is self._caller()]
            # A block can end in another thread or task than it began in, for example inside a generator.
            block = own[-1] if own else self._blocks[0]
            self._blocks.remove(block)
            entry = block
            if block.is_released:
                # The block may have acquired the lock again, through the lock object or through a guard.
                entry = next((other for other in _unreleased(self._siblings) if other.owner is block.owner), block)

            loss = None
            is_deliberate = entry.is_released or self._session._is_closed
            if not is_deliberate and (entry.error or not self._session._is_protected):
                loss = LostError(str(entry.error or f"lock {self._name!r} may have expired before its block ended"))
            self._table.release(entry)
            return entry, loss

    def _write(self, entry: Acquisition, changes: Changes) -> None:
        # A lagging member would check the fence of an empty transaction against old data.
        if not changes:
            raise ValueError("a fenced write needs at least one change")

        entry.only_polls = False
        fence = etcd.Compare(target=_COMPARE_CREATE_REVISION, key=entry.request.last.key, create_revision=entry.token)
        request = etcd.TxnRequest(compare=[fence])
        for key, value in changes.items():
            if value is None:
                request.success.add(delete=etcd.DeleteRangeRequest(key=self._core.key(key)))
            else:
                request.success.add(put=etcd.PutRequest(key=self._core.key(key), value=as_bytes(value)))
        if not self._table.write(entry, lambda: self._transact_while_protected(request)):
            raise LostError(f"lock {self._name!r} was lost, so nothing was written")

    def _transact_while_protected(self, request: etcd.TxnRequest) -> bool:
        """Give up once the session is unprotected, but leave time for one attempt, which may settle the outcome."""
        earliest = _clock.now() + ATTEMPT_TIMEOUT_S
        give_up = Signal()
        give_up.causes.append(lambda: _clock.now() >= earliest and not self._session._is_protected)
        if cancelled := task_cancelled.get():
            give_up.causes.append(cancelled.is_set)
        try:
            return self._core.transact(request, give_up)
        except UnavailableError as error:
            if not give_up.is_set():
                raise
            message = f"{error}; lock {self._name!r} may have expired, and the write may or may not be applied"
            raise UnavailableError(message) from error.__cause__
