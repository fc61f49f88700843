"""Chooses the member that a client talks to.

All new calls use the *current* connection. When it fails, the client *leaves* it, and the next caller starts a
*search*: one dial after another, without waiting for the earlier ones, until a member passes a probe. Dials take turns
among the endpoints and their addresses. They also repeat an address, because it may be a load balancer.

A default session has 2.75 s left when it notices a silent member. That is enough for 16 dials, so a balancer that sends
a third of them to the silent member defeats one search in 40 million.
"""

import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import grpc

from ._connection import Connection, Endpoint, NotServingError
from ._errors import ClosedError, UnavailableError
from ._threads import spawn

_DIAL_INTERVAL_S = 0.15
_FAST_SEARCH_S = 3.0
_SLOW_DIAL_INTERVAL_S = 0.5
_DIAL_TIMEOUT_S = 10.0
# A dial that finds a member without a leader waits for the election.
_ELECTION_PROBES = 8
_ELECTION_PROBE_PAUSE_S = 0.2
# Watches have no heartbeats, so their member is probed.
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
        self._turn = 0
        self._dials = 0
        self._first_dial_at = 0.0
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

    def leave(self, connection: Connection) -> None:
        """Give a connection no new calls, and cancel its watches. Its other calls continue."""
        with self._mutex:
            if connection is self._current:
                self._current = None
                self._left.add(connection)
            for cancel in self._watches.get(connection, []):
                cancel()

    def leave_if_chosen_before(self, moment: float) -> None:
        """Leave the current connection if it may lead to a member that failed after `moment`."""
        with self._mutex:
            if self._current and self._chosen_at < moment:
                self.leave(self._current)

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
            if self._current:
                self.leave(self._current)
            connections = [*self._candidates, *self._left]
            self._mutex.notify_all()
        for connection in connections:
            connection.channel.close()

    def _probe_while_watched(self, connection: Connection) -> None:
        while True:
            time.sleep(_WATCH_PROBE_INTERVAL_S)
            with self._mutex:
                if not self._watches[connection]:
                    del self._watches[connection]
                    return
            try:
                connection.probe(_WATCH_PROBE_TIMEOUT_S)
            except ConnectionError:
                self.leave(connection)

    def _start_dial(self, now: float) -> None:
        if self._dials == 0:
            self._first_dial_at = now
            self._failure = _NO_RESPONSE
        is_recent = now - self._first_dial_at < _FAST_SEARCH_S
        self._next_dial_at = now + (_DIAL_INTERVAL_S if is_recent else _SLOW_DIAL_INTERVAL_S)
        spawn("dial", partial(self._dial, self._turn))
        self._turn += 1
        self._dials += 1

    def _dial(self, turn: int) -> None:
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
                    losers = self._candidates - {candidate}
                    self._candidates.clear()
                    self._current = candidate
                    self._chosen_at = time.monotonic()
                    self._turn = turn + 1
                    self._dials = 0
                    self._next_dial_at = 0.0
                    self._mutex.notify_all()
        finally:
            with self._mutex:
                self._candidates.discard(candidate)
            for loser in losers:
                loser.channel.close()


def _await_leader(candidate: Connection) -> None:
    for _ in range(_ELECTION_PROBES):
        with suppress(NotServingError):
            return candidate.probe(_DIAL_TIMEOUT_S)
        time.sleep(_ELECTION_PROBE_PAUSE_S)
    candidate.probe(_DIAL_TIMEOUT_S)
