"""Chooses the member that a client talks to.

All new calls use the *current* connection. When it fails, the client *leaves* it, and the next caller starts a
*search*: one dial after another, without waiting for the earlier ones, until a member passes a probe. Dials take turns
among the endpoints and their addresses. They also repeat an address, because it may be a load balancer.

A default session has 2.75 s left when it notices a silent member. That is enough for 16 dials, so a balancer that sends
a third of them to the silent member defeats one search in 40 million.

Handshakes are costly, so haste would make an overload worse. All clients of a crashed member dial at once, and have
more time left, so a search begins slowly unless a heartbeat is overdue. In that case the member may only be slow, so
the client *doubts* the connection: it competes with the dials, and is left only if it loses.
"""

import math
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar

import grpc

from ._connection import MAX_ATTEMPT_TIMEOUT_S, Connection, Endpoint, NotServingError
from ._errors import ClosedError, UnavailableError
from ._threads import spawn

T = TypeVar("T")
# A call is overdue after this time. Its member then has as long again to pass a probe.
CALL_OVERDUE_S = 1.0
_POLL_INTERVAL_S = 0.1
_DIAL_INTERVAL_S = 0.15
_PATIENCE_S = 1.0
_FAST_SEARCH_S = 3.0
_SLOW_DIAL_INTERVAL_S = 0.5
_MAX_DIAL_INTERVAL_S = 3.0
_DIAL_TIMEOUT_S = 10.0
# A dial that finds a member without a leader waits for the election.
_ELECTION_PROBES = 8
_ELECTION_PROBE_PAUSE_S = 0.2
# Watches have no heartbeats, so their member is probed unless a session's heartbeats prove it.
_WATCH_PROBE_INTERVAL_S = 3.0
_WATCH_PROBE_TIMEOUT_S = 3.0
_NO_RESPONSE = "no connection was answered"


class Router:
    """Thread-safe. `tls` returns the credentials for a new connection."""

    def __init__(self, endpoints: list[Endpoint], tls: Callable[[], grpc.ChannelCredentials]) -> None:
        self.is_closed = False
        self._endpoints = endpoints
        self._tls = tls
        self._mutex = threading.Condition()
        self._current: Connection | None = None
        self._chosen_at = 0.0
        # gRPC closes each of these when its last call has ended.
        self._left: weakref.WeakSet[Connection] = weakref.WeakSet()
        # For each connection that is being probed, the functions that cancel its watches.
        self._watches: dict[Connection, list[Callable[[], object]]] = {}

        # The state of the search. `_turn` selects the next dial's endpoint and address.
        self._candidates: set[Connection] = set()
        self._doubted: Connection | None = None
        self._turn = 0
        self._dials = 0
        self._fast_from = math.inf
        self._last_dial_at = 0.0
        self._next_dial_at = 0.0
        self._failure = _NO_RESPONSE

    def connect(self, timeout: float) -> Connection:
        """Return the current connection, after a search if there is none."""
        deadline = time.monotonic() + timeout
        with self._mutex:
            while not self.is_closed:
                if self._current:
                    return self._current
                now = time.monotonic()
                if now >= deadline:
                    raise UnavailableError(f"no member responded in time: {self._failure}")
                if now >= self._next_dial_at:
                    self._start_dial(now)
                self._mutex.wait(min(deadline, self._next_dial_at) - now)
        raise ClosedError("the client is closed")

    def await_response(
        self, connection: Connection, poll: Callable[[float], T], deadline: float, overdue: float = CALL_OVERDUE_S
    ) -> T:
        """Return the result of `poll`, which waits for the given seconds, and probe the member while that is overdue.

        Raise ConnectionError if the member fails a probe and another connection takes over. A call that waits in a busy
        member's queue thus keeps its place, where a repetition would start at the back and add to the load.
        """
        stuck_at = time.monotonic() + MAX_ATTEMPT_TIMEOUT_S
        # None during a search.
        winner: Connection | None = connection
        while True:
            wait = min(overdue, max(0, deadline - time.monotonic())) if winner is connection else 0
            with suppress(TimeoutError, grpc.FutureTimeoutError):
                return poll(wait)
            if winner not in (connection, None) or time.monotonic() >= stuck_at:
                raise ConnectionError("no response")
            if time.monotonic() >= deadline:
                raise UnavailableError("no member responded in time: no response")

            if winner is None or self._doubt_if_silent(connection, overdue):
                winner = None
                with suppress(UnavailableError):
                    winner = self.connect(_POLL_INTERVAL_S)

    def leave(self, connection: Connection) -> None:
        """Give a connection no new calls, and cancel its watches. Its other calls continue."""
        with self._mutex:
            if connection in (self._current, self._doubted):
                self._current = self._doubted = None
                self._left.add(connection)
            for cancel in self._watches.get(connection, []):
                cancel()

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
            if not self._current and time.monotonic() < self._fast_from:
                self._fast_from = self._next_dial_at = time.monotonic()

    @contextmanager
    def watching(self, connection: Connection, cancel: Callable[[], object]) -> Iterator[None]:
        """Probe the connection's member during the block, and call `cancel` if the client leaves it."""
        with self._mutex:
            if connection not in self._watches:
                self._watches[connection] = []
                spawn("probe", partial(self._probe_while_watched, connection))
            self._watches[connection].append(cancel)
        try:
            yield
        finally:
            with self._mutex:
                self._watches[connection].remove(cancel)

    def close(self) -> None:
        with self._mutex:
            self.is_closed = True
            if used := self._current or self._doubted:
                self.leave(used)
            connections = [*self._candidates, *self._left]
            self._mutex.notify_all()
        for connection in connections:
            connection.channel.close()

    def _doubt_if_silent(self, connection: Connection, timeout: float) -> bool:
        """Return whether the connection has failed a probe."""
        sent = time.monotonic()
        with suppress(ConnectionError):
            connection.probe(timeout)
            return False
        with self._mutex:
            if connection is self._current:
                self.doubt_if_chosen_before(sent)
        return True

    def _probe_while_watched(self, connection: Connection) -> None:
        wait = _WATCH_PROBE_INTERVAL_S
        while True:
            time.sleep(wait)
            with self._mutex:
                if not self._watches[connection]:
                    del self._watches[connection]
                    return
            wait = connection.heartbeats.last_status + _WATCH_PROBE_INTERVAL_S - time.monotonic()
            if wait > 0:
                continue

            wait = _WATCH_PROBE_INTERVAL_S
            try:
                connection.probe(_WATCH_PROBE_TIMEOUT_S)
            except ConnectionError:
                self.leave(connection)

    def _probe_doubted(self, connection: Connection, next_turn: int) -> None:
        try:
            _await_leader(connection)
        except ConnectionError:
            self.leave(connection)

        with self._mutex:
            losers = self._choose(connection, next_turn) if connection is self._doubted else set()
        for loser in losers:
            loser.channel.close()

    def _start_dial(self, now: float) -> None:
        if self._dials == 0:
            self._fast_from = min(self._fast_from, now + _PATIENCE_S)
            self._failure = _NO_RESPONSE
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
        began = time.monotonic()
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
                elif time.monotonic() - self._fast_from < _FAST_SEARCH_S:
                    self._next_dial_at = self._last_dial_at + _DIAL_INTERVAL_S
                elif time.monotonic() - began < _DIAL_TIMEOUT_S:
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
                loser.channel.close()

    def _choose(self, winner: Connection, next_turn: int) -> set[Connection]:
        """End the search. Return the other candidates, which the caller closes after it has released the mutex."""
        if self._doubted and self._doubted is not winner:
            self.leave(self._doubted)
        self._doubted = None
        self._current = winner
        self._chosen_at = time.monotonic()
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
        time.sleep(_ELECTION_PROBE_PAUSE_S)
    candidate.probe(_DIAL_TIMEOUT_S)
