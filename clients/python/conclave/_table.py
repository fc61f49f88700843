"""The locks that a session holds or waits for, and the time until which they are safe.

Lock objects call `acquire` and `release`, which queue requests on the session's current stream. The stream passes the
member's events to `handle`. When the session replaces a failed stream, `attach` sends the whole table again. Each
request then carries its latest event (`request.last`), so that the acquisition keeps its key.

The response to a heartbeat promises that the session will not expire before a certain time (`extend`). Until then, its
locks are *protected*. If that time passes without a new promise, they are *unprotected*, and the holders are told.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import grpc

from . import _clock
from ._errors import (
    ALARM_CODES,
    AlarmError,
    CancelledError,
    ConclaveError,
    DeniedError,
    HeldError,
    LostError,
    OutdatedLoginError,
)
from ._stream import Stream
from ._threads import Condition, Signal
from ._watchdog import Watchdog
from .v1.lock_session_pb2 import (
    AcquireLock,
    LeaveRequest,
    LockEvent,
    LockSessionRequest,
    LockSessionResponse,
    ReleaseLock,
    StartSession,
)

# The size of `last` in a resumed request, beside a second copy of the name.
_EVENT_BYTES = 128
_ERRORS_BY_CODE: dict[int, type[ConclaveError]] = {
    grpc.StatusCode.PERMISSION_DENIED.value[0]: DeniedError,
    # The password has changed since the session was opened.
    grpc.StatusCode.UNAUTHENTICATED.value[0]: OutdatedLoginError,
    **dict.fromkeys(ALARM_CODES, AlarmError),
}


@dataclass(eq=False)
class Acquisition:
    """One wait for a lock, and the time for which it is then held."""

    request: AcquireLock
    # The thread or task that asked.
    owner: object
    # All acquisitions of the same Lock object and its guards.
    siblings: list[Acquisition]
    # Nonzero once the lock was granted.
    token: int = 0
    # Why the acquisition has ended: it failed, was lost or was released.
    error: ConclaveError | None = None
    is_sent: bool = False
    is_released: bool = False
    is_in_block: bool = False
    # The fenced writes whose outcome is unknown. While there is one, the next waiter must await the release's commit.
    unresolved_writes: int = 0
    # The program's latest look at `protected` showed the loss.
    is_loss_polled: bool = False
    # The program has used neither `lost` nor a fenced write, whose users expect LostError at the end of a block.
    only_polls: bool = True
    # Set when the lock is granted, or the acquisition ends or is asked to leave.
    settled: Signal = field(default_factory=Signal)
    # Set when the lock becomes unprotected or the acquisition ends.
    lost: Signal = field(default_factory=Signal)
    # Set when the acquisition no longer has a key in the store, or the session has ended.
    gone: Signal = field(default_factory=Signal)

    def local_holder(self) -> Acquisition | None:
        """Return the sibling that was granted and is not yet released, even if it was lost."""
        return next((other for other in self.siblings if other.token and not other.is_released), None)

    def stop(self, kind: type[ConclaveError], reason: str) -> None:
        self.error = self.error or kind(f"lock {self.request.name.decode(errors='replace')!r} {reason}")
        self.lost.set()
        self.settled.set()


class LockTable:
    """Thread-safe. Only `write` waits for the network."""

    def __init__(self, watchdog: Watchdog, *, early_handover: bool = False) -> None:
        self.ended = Signal()
        # Set when an administrator asks the acquisition of `lead` to leave. `lead` then closes the session.
        self.handover = Signal()
        self._last_id = 0
        self.mutex = Condition()
        self._watchdog = watchdog
        self._early_handover = early_handover
        self._end_reason = ""
        self._safe_until = 0.0
        self._max_request_bytes = 0
        self._stream: Stream | None = None
        # A released acquisition stays until the member confirms that.
        self._entries: dict[int, Acquisition] = {}

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def protected(self) -> bool:
        return not self.ended.is_set() and _clock.now() < self._safe_until

    def acquire(self, entry: Acquisition) -> None:
        with self.mutex:
            if self.ended.is_set():
                raise LostError(f"the session has ended: {self._end_reason}")
            if 0 < self._max_request_bytes < entry.request.ByteSize() + len(entry.request.name) + _EVENT_BYTES:
                raise ConclaveError(f"the lock's name and value exceed the limit of {self._max_request_bytes} bytes")
            self._insert(entry)
            self._send(entry)

    def release(self, entry: Acquisition) -> None:
        with self.mutex:
            if entry.is_released:
                return
            entry.is_released = True
            entry.stop(CancelledError, "was released")
            if not entry.is_sent:
                self._remove(entry)
            elif not entry.gone.is_set():
                self._send(entry)

            if entry.token:
                for sibling in entry.siblings:
                    self._grant(sibling)

    def write(self, entry: Acquisition, transact: Callable[[], bool]) -> bool:
        """Make a fenced write unless the acquisition has ended, and return whether it was applied."""
        with self.mutex:
            if entry.error:
                return False
            entry.unresolved_writes += 1
        # Even a refusal resolves nothing: it may answer a retry, while the first attempt is still on its way.
        is_applied = transact()
        with self.mutex:
            entry.unresolved_writes -= 1
        return is_applied

    def attach(self, stream: Stream, start: StartSession) -> None:
        """Resume on `stream`, and ignore all earlier streams from now on."""
        with self.mutex:
            self._stream = stream
            start.resumed = sum(not entry.is_released for entry in self._entries.values())
            stream.send(LockSessionRequest(start=start))
            for entry in sorted(self._entries.values(), key=lambda entry: entry.is_released):
                self._send(entry)

    def handle(self, stream: Stream, response: LockSessionResponse) -> None:
        with self.mutex:
            if stream is not self._stream:
                return
            self._max_request_bytes = response.max_request_bytes or self._max_request_bytes
            for event in response.events:
                if entry := self._entries.get(event.id):
                    self._apply(entry, event)
            if response.HasField("leave"):
                self._follow(response.leave)
            # In a busy process, each hand-off to another thread would use up some of the promised time.
            if response.HasField("status") and not response.status.ended:
                self.extend(stream.asked_at + response.status.safe_ms / 1000)

    def extend(self, safe_until: float) -> None:
        """Record a heartbeat's promise, and continue the acquisitions that waited for one."""
        with self.mutex:
            self._safe_until = max(self._safe_until, safe_until)
            if self.protected:
                self._watchdog.schedule(self._report_unprotected, self._safe_until)
            for entry in self._entries.values():
                if entry.is_sent:
                    self._grant(entry)
                else:
                    self._send(entry)

    def end(self, reason: str) -> None:
        with self.mutex:
            self._end_reason = self._end_reason or reason
            self.ended.set()
            self._watchdog.cancel(self._report_unprotected)
            for entry in list(self._entries.values()):
                entry.stop(LostError, f"was lost with its session: {reason}")
                self._remove(entry)

    def _report_unprotected(self) -> None:
        with self.mutex:
            for entry in self._entries.values():
                if entry.token and not self.protected:
                    entry.lost.set()

    def _insert(self, entry: Acquisition) -> None:
        self._last_id += 1
        entry.request.id = self._last_id
        entry.request.ClearField("last")
        entry.is_sent = False
        self._entries[self._last_id] = entry

    def _remove(self, entry: Acquisition) -> None:
        self._entries.pop(entry.request.id, None)
        entry.gone.set()

    def _send(self, entry: Acquisition) -> None:
        assert self._stream is not None
        entry.is_sent = True
        if entry.is_released:
            writes_completed = self._early_handover and entry.unresolved_writes == 0
            release = ReleaseLock(id=entry.request.id, writes_completed=writes_completed)
            self._stream.send(LockSessionRequest(release=release))
        else:
            self._stream.send(LockSessionRequest(acquire=entry.request))

    def _grant(self, entry: Acquisition) -> None:
        """Give a lock that the member has granted to the waiting caller, unless the caller must wait longer."""
        # After an outage, the grant can arrive while the session is not protected. `extend` then calls this again.
        is_due = not entry.settled.is_set() and entry.request.last.state == LockEvent.HELD and self.protected
        # Suppose that threads A and B share a Lock object, A's key is deleted, and the member grants the lock to B.
        # B waits until A has released, so that work begun under A's lock cannot write with B's valid token.
        if is_due and not entry.local_holder():
            entry.lost.causes.append(lambda: not self.protected)
            entry.token = entry.request.last.token
            entry.settled.set()

    def _follow(self, leave: LeaveRequest) -> None:
        entry = self._entries.get(leave.id)
        # The states differ if the request was meant for a waiter that has since been granted the lock.
        if entry and entry.request.can_hand_over and entry.request.last.state == leave.state:
            self.handover.set()
            entry.settled.set()

    def _apply(self, entry: Acquisition, event: LockEvent) -> None:
        if event.state in (LockEvent.WAITING, LockEvent.HELD):
            entry.request.last.CopyFrom(event)
            return self._grant(entry)
        if event.message.endswith("too many requests") and not entry.settled.is_set():
            # The member is overloaded. Give the request a new ID, and let `extend` send it after the next heartbeat.
            return self._insert(self._entries.pop(event.id))

        if event.state == LockEvent.BUSY:
            entry.stop(HeldError, "is held by another client")
        elif event.state == LockEvent.REJECTED:
            entry.stop(_ERRORS_BY_CODE.get(event.code, ConclaveError), f"was refused: {event.message}")
        else:
            entry.stop(LostError, "was lost: its key was deleted")
        self._remove(entry)
