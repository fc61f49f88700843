"""Gets calls past a silent member behind a gRPC balancer, as docs/clients/protocol.md describes.

Such a balancer picks a member for each call, so a probe says nothing about the other calls of its connection. An
unanswered call therefore gets *copies*. Without a balancer, a copy would only join the same member's queue, so the
client first needs proof: two members must respond to one *survey*, which is a few simultaneous calls.
"""

import math
import random
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Generic, NamedTuple, Self, TypeVar

import grpc

from . import _clock
from . import _etcd_pb2 as etcd
from ._connection import Connection
from ._errors import is_transient
from ._threads import Signal, new_lock, wait_for_any

T = TypeVar("T")
CALL_COPY_DELAY_S = 0.5
URGENT_COPY_DELAY_S = 0.2
_MAX_COPIES = 10
_AUTH_STATUS = "/etcdserverpb.Auth/AuthStatus"
_SURVEY_CALLS = 6
# A survey that found one member is repeated after these times: for an overdue call, and otherwise.
_URGENT_SURVEY_AGE_S = 10.0
_ROUTINE_SURVEY_AGE_S = 300.0


def copy_delay(first_delay: float, earlier_copies: int) -> float:
    # The jitter keeps several callers from falling into step with a balancer's rotation.
    return first_delay * (9 / 8) ** earlier_copies * random.uniform(7 / 8, 9 / 8)


class BalancerDetector:
    """Thread-safe. All connections of a client share it."""

    def __init__(self) -> None:
        self.is_balanced = Signal()
        self._mutex = new_lock()
        # The latest survey. Each response adds its member's ID, or 0 for a rejection.
        self._surveyed_at = -math.inf
        self._surveyed: Callable[[], Connection | None] = lambda: None
        self._members: list[int] = []

    def survey_if_due(self, connection: Connection, max_age: float = _ROUTINE_SURVEY_AGE_S) -> None:
        """Start a survey, unless a complete one is younger than `max_age`. It does not wait."""
        with self._mutex:
            if not self._members and self._surveyed() is connection:
                max_age = _URGENT_SURVEY_AGE_S  # The member is silent or busy, so more calls would not help.
            elif len(self._members) < _SURVEY_CALLS:
                max_age = URGENT_COPY_DELAY_S
            if self.is_balanced.is_set() or _clock.now() < self._surveyed_at + max_age:
                return
            self._surveyed_at = _clock.now()
            self._surveyed = weakref.ref(connection)
            self._members = []
            record = partial(self._record, self._members)

        # This call needs no login, which may itself be waiting for a silent member.
        with suppress(ValueError):  # gRPC's error for a closed channel.
            for _ in range(_SURVEY_CALLS):
                connection.start(_AUTH_STATUS, b"", (), _URGENT_SURVEY_AGE_S).add_done_callback(record)

    def _record(self, members: list[int], call: "grpc.Future[bytes]") -> None:
        if not isinstance(error := call.exception(), grpc.RpcError):
            members.append(etcd.AnyResponse.FromString(call.result()).header.member_id)
        elif not is_transient(error):
            members.append(0)
        if len(set(members) - {0}) > 1:
            self.is_balanced.set()


class Copy(NamedTuple, Generic[T]):
    """One sending of a call."""

    call: T
    responded: Signal
    cancel: Callable[[], object]


def send_unary(start: Callable[..., "grpc.Future[bytes]"], *arguments: object) -> "Copy[grpc.Future[bytes]]":
    call = start(*arguments)
    responded = Signal()
    call.add_done_callback(lambda _: responded.set())
    return Copy(call, responded, call.cancel)


class Call(Generic[T]):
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
        has_room = len(self._copies) < _MAX_COPIES or not self._can_race
        if has_room and not self._is_excused():
            self._copies.append(self._send())
        self._due = _clock.now() + copy_delay(self._first_delay, len(self._copies) - 1)
