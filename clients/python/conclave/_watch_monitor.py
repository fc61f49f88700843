"""Cancels the watches whose member has fallen silent, so that they start again elsewhere.

Watches have no heartbeats. A probe shows that the connection leads to a serving member, but a balancer may give it to
another member than the watch's. So one watch for each quiet member is also *asked* for a response on its own stream.
The heartbeats of sessions make both unnecessary where they prove the same.

On a slow link, both wait behind a large event, and gRPC does not tell Python that its bytes are arriving. So the rounds
last longer where a listing has shown a slow link and large values. A watch that was cancelled too early lists again.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from . import _clock
from ._connection import Connection
from ._router import Router
from ._threads import new_lock, sleep, spawn

# A member may be quiet for this time, and then has as long again to respond.
_INTERVAL_S = 3.0
# A listing that was slower than 0.8 Mbit/s has probably waited for a member.
_MAX_S_PER_BYTE = 10e-6


def transfer_time(value_sizes: Sequence[int], listing_s: float) -> float:
    """Estimate how long one event of a range can occupy the link."""
    return max(value_sizes, default=0) * min(listing_s / max(sum(value_sizes), 1), _MAX_S_PER_BYTE)


@dataclass(frozen=True, eq=False)
class Watched:
    member: int
    transfer_s: float
    ask: Callable[[], object]
    cancel: Callable[[], object]


class WatchMonitor:
    """Has one thread for each connection with watches."""

    def __init__(self) -> None:
        # When each member last answered a heartbeat, on any connection of the client.
        self.served_at: dict[int, float] = {}
        self._mutex = new_lock()
        self._watches: dict[Connection, set[Watched]] = {}

    @contextmanager
    def watching(self, router: Router, connection: Connection, watch: Watched) -> Iterator[None]:
        with self._mutex:
            if connection not in self._watches:
                self._watches[connection] = set()
                spawn("probe", partial(self._run, router, connection))
            self._watches[connection].add(watch)
        try:
            with connection.failed.listening(watch.cancel):
                yield
        finally:
            with self._mutex:
                self._watches[connection].remove(watch)

    def _run(self, router: Router, connection: Connection) -> None:
        asked: dict[int, Watched] = {}
        last_round = _clock.now()
        interval = _INTERVAL_S
        while True:
            sleep(last_round + interval - _clock.now())
            with self._mutex:
                watches = self._watches[connection].copy()
                if not watches:
                    del self._watches[connection]
                    return

            for watch in watches:
                if asked.get(watch.member) in watches and connection.heard_at[watch.member] < last_round:
                    watch.cancel()
            needs_probe = any(self.served_at.get(watch.member, -math.inf) < last_round for watch in watches)

            last_round = _clock.now()
            interval = _INTERVAL_S + max(watch.transfer_s for watch in watches)
            quiet_since = last_round - _INTERVAL_S / 2
            asked = {watch.member: watch for watch in watches if connection.heard_at[watch.member] < quiet_since}
            for watch in asked.values():
                watch.ask()
            if needs_probe:
                _leave_unless_serving(router, connection, interval)


def _leave_unless_serving(router: Router, connection: Connection, timeout: float) -> None:
    try:
        connection.probe(timeout)
    except ConnectionError:
        # Behind a balancer, the probe says nothing about the members of the watches.
        if not connection.is_balanced:
            router.leave(connection)
