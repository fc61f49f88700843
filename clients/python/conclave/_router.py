"""Chooses the member that a client talks to.

All new calls use the *current* connection. When it fails, the client *leaves* it, and the next caller starts a
*search*: one dial after another, without waiting for the earlier ones, until a member passes a probe. Dials take turns
among the endpoints and their addresses. They also repeat an address, because it may be a load balancer.

A default session has 2.75 s left when it notices a silent member. That is enough for 16 dials, so a balancer that sends
a third of them to the silent member defeats one search in 40 million.

Handshakes are costly, so haste would make an overload worse. All clients of a crashed member dial at once, and have
more time left, so a search begins slowly unless a heartbeat is overdue. In that case the member may only be slow, so
the client *doubts* the connection: it competes with the dials, and is left only if it loses.

An overdue call keeps its place in its member's queue for as long as a probe passes. A retry would start at the back and
add to the load. If the probe fails, the client doubts the connection, and retries the call only if another one wins.
"""

import math
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import grpc

from . import _clock
from ._balancer import URGENT_COPY_DELAY_S, BalancerDetector, Call, send_unary
from ._connection import MAX_ATTEMPT_TIMEOUT_S, RETRY_PAUSE_S, Connection, Endpoint, NotServingError, probe_failure
from ._errors import ClosedError, UnavailableError
from ._threads import Condition, Job, Signal, sleep, spawn
from ._wait_log import WaitLog

# A call is overdue after this time. Its member then has as long again to pass a probe.
CALL_OVERDUE_S = 1.0
_DIAL_INTERVAL_S = 0.15
_PATIENCE_S = 1.0
_FAST_SEARCH_S = 3.0
_SLOW_DIAL_INTERVAL_S = 0.5
_MAX_DIAL_INTERVAL_S = 3.0
_DIAL_TIMEOUT_S = 10.0
# A dial that finds a member without a leader waits for the election.
_ELECTION_PROBES = 8
_ELECTION_PROBE_PAUSE_S = 0.2
# One endpoint may be a name or a balancer that leads to several members.
_MIN_MEMBERS_TO_TRY = 3
_NO_RESPONSE = "no connection was answered"


class Router:
    """Thread-safe. `tls` returns the credentials for a new connection."""

    def __init__(
        self, endpoints: list[Endpoint], tls: Callable[[], grpc.ChannelCredentials], detector: BalancerDetector
    ) -> None:
        self.detector = detector
        self.is_closed = False
        # How many connections it takes to reach each member in turn.
        self.members_to_try = max(len(endpoints), _MIN_MEMBERS_TO_TRY)
        self._waits = WaitLog("cannot connect to any member, retrying: %s")
        self._endpoints = endpoints
        self._tls = tls
        self._mutex = Condition()
        self._current: Connection | None = None
        self._chosen_at = 0.0
        # gRPC closes each of these when its last call has ended.
        self._left: weakref.WeakSet[Connection] = weakref.WeakSet()

        # The state of the search. `_turn` selects the next dial's endpoint and address.
        self._candidates: set[Connection] = set()
        self._doubted: Connection | None = None
        self._turn = 0
        self._dials = 0
        self._fast_from = math.inf
        self._waiting_since = 0.0
        self._last_dial_at = 0.0
        self._next_dial_at = 0.0
        self._failure = _NO_RESPONSE

    def connect(self, timeout: float, give_up: Signal | None = None) -> Connection:
        """Return the current connection, after a search if there is none. `give_up` ends the wait early."""
        deadline = _clock.now() + timeout
        with self._mutex:
            while not self.is_closed:
                has_given_up = give_up is not None and give_up.is_set()
                if self._current and not has_given_up:
                    return self._current
                now = _clock.now()
                if now >= deadline or has_given_up:
                    raise UnavailableError(f"no member responded in time: {self._failure}")
                if now >= self._next_dial_at:
                    self._start_dial(now)
                self._mutex.wait(min(deadline, self._next_dial_at, now + RETRY_PAUSE_S if give_up else math.inf) - now)
        raise ClosedError("the client is closed")

    def retire(self, connection: Connection) -> None:
        """Give a connection no new calls."""
        with self._mutex:
            if connection in (self._current, self._doubted):
                self._current = self._doubted = None
                self._left.add(connection)

    def leave(self, connection: Connection) -> None:
        """Retire a connection, and cancel its watches. Its other calls continue."""
        self.retire(connection)
        connection.failed.set()

    def leave_if_chosen_before(self, moment: float) -> None:
        """Leave the current connection if it may lead to a member that failed after `moment`."""
        with self._mutex:
            if self._current and self._chosen_at < moment:
                self.leave(self._current)

    def doubt_if_chosen_before(self, moment: float) -> None:
        """Make the current connection compete in a fast search, unless it has won one since `moment`."""
        with self._mutex:
            if self._current and self._chosen_at < moment:
                self._doubted = self._current
                self._current = None
                spawn("probe", partial(self._probe_doubted, self._doubted, self._turn))
            if not self._current and _clock.now() < self._fast_from:
                self._fast_from = self._next_dial_at = _clock.now()

    def await_response[T](
        self,
        call: Call[T],
        deadline: float = math.inf,
        overdue: float = CALL_OVERDUE_S,
        is_uploading: Callable[[], bool] = lambda: False,
    ) -> T:
        """Return the copy that has a response. Raise ConnectionError if the call should be retried elsewhere.

        A probe queues behind an upload, so its silence means nothing while `is_uploading` is true.
        """
        connection = call.connection
        began = _clock.now()
        with call:
            while not (winner := call.wait(min(overdue, deadline - _clock.now()))):
                if _clock.now() >= deadline:
                    raise UnavailableError("no member responded in time: no response")
                if _clock.now() >= began + MAX_ATTEMPT_TIMEOUT_S and not is_uploading():
                    raise ConnectionError("no response")

                if connection.shared_probe is None or connection.shared_probe[1].done.is_set():
                    connection.shared_probe = _clock.now(), Job("probe", partial(self.is_serving, connection, overdue))
                sent, probe = connection.shared_probe
                if not (call.wait(math.inf, probe.done) or probe.result() or is_uploading()):
                    self._doubt(call, sent, deadline)
            return winner.call

    def is_serving(self, connection: Connection, timeout: float) -> bool:
        """Return whether a probe or one of its copies passes."""
        with suppress(ValueError):  # gRPC's error for a closed channel.
            send = partial(send_unary, connection.start_probe, timeout)
            with Call(self.detector, connection, send, URGENT_COPY_DELAY_S) as call:
                winner = call.wait(math.inf)
            return winner is not None and not probe_failure(winner.call)
        return False

    def close(self) -> None:
        with self._mutex:
            self.is_closed = True
            if used := self._current or self._doubted:
                self.leave(used)
            connections = [*self._candidates, *self._left]
            self._mutex.notify_all()
        for connection in connections:
            connection.close()

    def _doubt[T](self, call: Call[T], moment: float, deadline: float) -> None:
        """Doubt a call's connection. Raise ConnectionError if another one wins before the response arrives."""
        with self._mutex:
            if call.connection is self._current:
                self.doubt_if_chosen_before(moment)
        while not call.wait(0) and _clock.now() < deadline:
            with suppress(UnavailableError):
                if self.connect(RETRY_PAUSE_S) is call.connection or call.wait(0):
                    return
                raise ConnectionError("no response")

    def _probe_doubted(self, connection: Connection, next_turn: int) -> None:
        try:
            _await_leader(connection)
        except ConnectionError:
            self.leave(connection)

        with self._mutex:
            losers = self._choose(connection, next_turn) if connection is self._doubted else set()
        for loser in losers:
            loser.close()

    def _start_dial(self, now: float) -> None:
        if self._dials == 0:
            self._fast_from = min(self._fast_from, now + _PATIENCE_S)
            self._failure = _NO_RESPONSE
        # A search rests while no caller waits.
        if self._dials == 0 or now > self._last_dial_at + 2 * _MAX_DIAL_INTERVAL_S:
            self._waiting_since = now
        # A list usually names each member, so its second round finds no new one.
        may_find_another = len(self._endpoints) == 1 or self._dials + 1 < len(self._endpoints)
        is_fast = may_find_another and 0 <= now - self._fast_from < _FAST_SEARCH_S
        # Overloaded members recover only if the dials thin out.
        slow_interval = min(max((now - self._fast_from) / 4, _SLOW_DIAL_INTERVAL_S), _MAX_DIAL_INTERVAL_S)
        self._last_dial_at = now
        self._next_dial_at = now + (_DIAL_INTERVAL_S if is_fast else slow_interval)
        spawn("dial", partial(self._dial, self._turn))
        self._turn += 1
        self._dials += 1

    def _dial(self, turn: int) -> None:
        self._waits.warn_if_due(self._waiting_since, self._failure)
        began = _clock.now()
        lap, index = divmod(turn, len(self._endpoints))
        endpoint = self._endpoints[index]
        try:
            addresses = endpoint.addresses()
            tls = self._tls() if endpoint.is_encrypted else None
            self._compete(Connection(addresses[lap % len(addresses)], endpoint.authority, tls), turn)
        except OSError as error:
            with self._mutex:
                self._failure = f"{endpoint.authority}: {error}"
                # Try each endpoint twice without a pause, since a name often has an IPv6 and an IPv4 address.
                if self._dials < 2 * len(self._endpoints):
                    self._next_dial_at = 0.0
                elif _clock.now() - self._fast_from < _FAST_SEARCH_S:
                    self._next_dial_at = self._last_dial_at + _DIAL_INTERVAL_S
                elif _clock.now() - began < _DIAL_TIMEOUT_S:
                    self._next_dial_at = self._last_dial_at + _SLOW_DIAL_INTERVAL_S
                self._mutex.notify_all()

    def _compete(self, candidate: Connection, turn: int) -> None:
        """Make the candidate current if it is the first to pass its probe, and close the losers."""
        losers = {candidate}
        try:
            with self._mutex:
                if self._current or self.is_closed:
                    return
                self._candidates.add(candidate)
            _await_leader(candidate)

            with self._mutex:
                if candidate in self._candidates:
                    losers = self._choose(candidate, turn + 1)
        finally:
            with self._mutex:
                self._candidates.discard(candidate)
            for loser in losers:
                loser.close()

    def _choose(self, winner: Connection, next_turn: int) -> set[Connection]:
        """End the search. Return the other candidates, which the caller closes after it has released the mutex."""
        if self._doubted and self._doubted is not winner:
            self.leave(self._doubted)
        self._doubted = None
        self._current = winner
        self._chosen_at = _clock.now()
        self._mutex.notify_all()
        for endpoint in self._endpoints:
            endpoint.prefetch()

        losers = self._candidates - {winner}
        self._candidates.clear()
        self._turn = next_turn
        self._dials = 0
        self._fast_from = math.inf
        self._next_dial_at = 0.0
        return losers


def _await_leader(candidate: Connection) -> None:
    for _ in range(_ELECTION_PROBES):
        with suppress(NotServingError):
            return candidate.probe(_DIAL_TIMEOUT_S)
        sleep(_ELECTION_PROBE_PAUSE_S)
    candidate.probe(_DIAL_TIMEOUT_S)
