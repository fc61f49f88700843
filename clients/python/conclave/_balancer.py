"""Gets calls past a silent member behind a gRPC balancer, as docs/internals/session-protocol.md describes.

Such a balancer picks a member for each call, so a probe says nothing about the other calls of its connection. An
unanswered call therefore gets *copies*. Without a balancer, a copy would only join the same member's queue, so the
client first needs proof: two members must respond to one *survey*, which is a few simultaneous calls. If only
one member is left to respond, the proof is that a later survey overtakes the rest of a partly answered one.
"""

import random
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Self

import grpc

from . import _clock
from . import _etcd_pb2 as etcd
from ._connection import MAX_ATTEMPT_TIMEOUT_S, Connection, Metadata
from ._errors import is_transient
from ._threads import Signal, new_lock, sleep, spawn, wait_for_any

CALL_COPY_DELAY_S = 0.5
URGENT_COPY_DELAY_S = 0.2
# Each copy of a login costs a member a slow password check.
LOGIN_COPY_DELAY_S = 1.2
_MAX_COPIES = 10
_AUTH_STATUS = "/etcdserverpb.Auth/AuthStatus"
_INFO = "/conclave.admin.v1.Admin/Info"
_SURVEY_CALLS = 6
# A survey that found one member is repeated after these times: for an overdue call, and otherwise.
_URGENT_SURVEY_AGE_S = 10.0
_ROUTINE_SURVEY_AGE_S = 300.0


def copy_delay(first_delay: float, earlier_copies: int) -> float:
    # The jitter keeps several callers from falling into step with a balancer's rotation.
    return first_delay * (9 / 8) ** earlier_copies * random.uniform(7 / 8, 9 / 8)


class _Survey:
    def __init__(self, connection: Connection) -> None:
        self.began = _clock.now()
        self.connection = weakref.ref(connection)
        # Each response adds its member's ID, or 0 for a rejection.
        self.members: list[int] = []
        self.has_failed = False

    def is_outdated(self, connection: Connection, max_age: float) -> bool:
        if not self.members and self.connection() is connection:
            max_age = _URGENT_SURVEY_AGE_S  # The member is silent or busy, so more calls would not help.
        elif len(self.members) < _SURVEY_CALLS:
            max_age = URGENT_COPY_DELAY_S
        return _clock.now() >= self.began + max_age

    def is_split_on(self, connection: Connection | None) -> bool:
        """Return whether some of its calls have a response, while the others still wait."""
        return self.connection() is connection and 0 < len(self.members) < _SURVEY_CALLS and not self.has_failed


class BalancerDetector:
    """Thread-safe. All connections of a client share it."""

    def __init__(self) -> None:
        self.is_balanced = Signal()
        self._mutex = new_lock()
        self._latest: _Survey | None = None
        # The oldest survey that may still be split.
        self._earlier: _Survey | None = None
        self._deduplicates: bool | None = None
        self._next_info_call = 0.0

    def survey_if_due(self, connection: Connection, max_age: float = _ROUTINE_SURVEY_AGE_S) -> None:
        """Start a survey, unless a complete one is younger than `max_age`. It does not wait."""
        with self._mutex:
            if self.is_balanced.is_set() or (self._latest and not self._latest.is_outdated(connection, max_age)):
                return
            if not (self._earlier and self._earlier.is_split_on(connection)):
                self._earlier = self._latest
            self._latest = _Survey(connection)
            record = partial(self._record, self._latest, self._earlier)

        # This call needs no login, which may itself be waiting for a silent member.
        with suppress(ValueError):  # gRPC's error for a closed channel.
            for _ in range(_SURVEY_CALLS):
                connection.start(_AUTH_STATUS, b"", (), _URGENT_SURVEY_AGE_S).add_done_callback(record)

    def _record(self, survey: _Survey, earlier: _Survey | None, call: grpc.Future[bytes]) -> None:
        if not isinstance(error := call.exception(), grpc.RpcError):
            survey.members.append(etcd.AnyResponse.FromString(call.result()).header.member_id)
        elif not is_transient(error):
            survey.members.append(0)
        else:
            survey.has_failed = True
            return

        if len(set(survey.members) - {0}) > 1:
            self.is_balanced.set()
        elif earlier and survey.began - earlier.began >= CALL_COPY_DELAY_S and earlier.is_split_on(survey.connection()):
            spawn("survey", partial(self._confirm_overtaken, earlier))

    def _confirm_overtaken(self, survey: _Survey) -> None:
        # One member reorders calls only if they are simultaneous, or briefly when it catches up after a stall.
        sleep(URGENT_COPY_DELAY_S)
        if survey.is_split_on(survey.connection()):
            self.is_balanced.set()

    def deduplicates(self, connection: Connection, metadata: Metadata) -> bool:
        """Return whether the members are known to apply only one copy of a write. If necessary, ask for next time."""
        if self._deduplicates is None and _clock.now() >= self._next_info_call:
            self._next_info_call = _clock.now() + CALL_COPY_DELAY_S
            connection.start(_INFO, b"", metadata, MAX_ATTEMPT_TIMEOUT_S).add_done_callback(self._record_info)
        return bool(self._deduplicates)

    def _record_info(self, call: grpc.Future[bytes]) -> None:
        # Only Conclave deduplicates, and only Conclave has this method. Even a permission error shows that it exists.
        if not isinstance(error := call.exception(), grpc.RpcError):
            self._deduplicates = True
        elif not is_transient(error):
            self._deduplicates = error.code() != grpc.StatusCode.UNIMPLEMENTED


class Copy[T](NamedTuple):
    """One sending of a call."""

    call: T
    responded: Signal
    cancel: Callable[[], object]


def send_unary(start: Callable[..., grpc.Future[bytes]], *arguments: object) -> Copy[grpc.Future[bytes]]:
    call = start(*arguments)
    responded = Signal()
    call.add_done_callback(lambda _: responded.set())
    return Copy(call, responded, call.cancel)


class Call[T]:
    """An idempotent call, for one thread. Behind a balancer, it sends copies while that thread waits for it.

    It sends none while `is_excused` is true. With `can_race`, the first response wins. Otherwise only the newest copy
    counts. The end of its `with` block cancels all copies but the winner.
    """

    def __init__(
        self,
        detector: BalancerDetector,
        connection: Connection,
        send: Callable[[], Copy[T]],
        first_delay: float = CALL_COPY_DELAY_S,
        *,
        is_excused: Callable[[], bool] = lambda: False,
        can_race: bool = True,
    ) -> None:
        self.connection = connection
        self.winner: Copy[T] | None = None
        self._detector = detector
        self._send = send
        self._first_delay = first_delay
        self._is_excused = is_excused
        self._can_race = can_race
        self._copies = [send()]
        self._due = _clock.now() + copy_delay(first_delay, 0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for copy in self._copies:
            if copy is not self.winner:
                copy.cancel()

    def wait(self, timeout: float, *interruptions: Signal) -> Copy[T] | None:
        """Return the winner, or None if the time passes or an interruption is set."""
        deadline = _clock.now() + timeout
        while True:
            contenders = self._copies if self._can_race else self._copies[-1:]
            self.winner = next((copy for copy in contenders if copy.responded.is_set()), None)
            now = _clock.now()
            if self.winner or now >= deadline or any(map(Signal.is_set, interruptions)):
                return self.winner

            signals = [*interruptions, *(copy.responded for copy in contenders)]
            if now < self._due:
                wait_for_any(*signals, timeout=min(deadline, self._due) - now)
            elif self._detector.is_balanced.is_set():
                self._send_copy()
            else:
                # The pauses between surveys double.
                pause = min(max(now - self._due, URGENT_COPY_DELAY_S), _URGENT_SURVEY_AGE_S)
                is_urgent = pause > CALL_COPY_DELAY_S / 2
                max_age = _URGENT_SURVEY_AGE_S if is_urgent else _ROUTINE_SURVEY_AGE_S
                self._detector.survey_if_due(self.connection, max_age)
                wait_for_any(*signals, self._detector.is_balanced, timeout=min(pause, deadline - now))

    def _send_copy(self) -> None:
        is_below_limit = len(self._copies) < _MAX_COPIES or not self._can_race
        if is_below_limit and not self._is_excused():
            self._copies.append(self._send())
        self._due = _clock.now() + copy_delay(self._first_delay, len(self._copies) - 1)
