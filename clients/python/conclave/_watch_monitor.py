"""Cancels the watches whose member has fallen silent, so that they start again elsewhere.

Watches have no heartbeats. A probe shows that the connection leads to a serving member, but a balancer may give it to
another member than the watch's. So one watch for each quiet member is also *pinged* on its own stream.
The heartbeats of sessions make both unnecessary where they prove the same.

On a slow link, both wait behind a large event, and gRPC does not tell Python that its bytes are arriving. So the rounds
last longer where a listing has shown a slow link and large values. A watch that was cancelled too early lists again.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from . import _clock
from ._connection import Connection, Metadata
from ._router import Router
from ._threads import Job, new_lock, new_queue, sleep, spawn
from .v1.watch_pb2 import WatchCreate, WatchCreateRequest, WatchRequest, WatchResponse

# A member may be quiet for this time, and then has as long again to respond.
_INTERVAL_S = 3.0
# A listing that was slower than 0.8 Mbit/s has probably waited for a member.
_MAX_S_PER_BYTE = 10e-6
_WATCH = "/conclave.v1.Watch/Watch"
# A member always refuses this at once, without ending the stream. It may leave a request for progress unanswered.
_PING = WatchRequest(create=WatchCreate(watch=WatchCreateRequest(key=b"b", range_end=b"a", start_revision=-1)))


def transfer_time(value_sizes: Sequence[int], listing_s: float) -> float:
    """Estimate how long one event of a range can occupy the link."""
    return max(value_sizes, default=0) * min(listing_s / max(sum(value_sizes), 1), _MAX_S_PER_BYTE)


class WatchStream:
    """A call with one watch. `transfer_s` is the result of `transfer_time` for its range."""

    def __init__(self, connection: Connection, create: WatchCreateRequest, metadata: Metadata, transfer_s: float):
        self.transfer_s = transfer_s
        # The member that serves it, once the watch is created.
        self.member = 0
        self._requests = new_queue()
        self._requests.put(WatchRequest(create=WatchCreate(watch=create)))
        self.responses = connection.stream(_WATCH, iter(self._requests.get, None), WatchResponse, metadata)
        self.creation = Job("watch", partial(next, self.responses, WatchResponse(canceled=True)))

    def ping(self) -> None:
        self._requests.put(_PING)

    def cancel(self) -> None:
        self.responses.cancel()
        self._requests.put(None)


class WatchMonitor:
    """Has one thread for each connection with watches."""

    def __init__(self) -> None:
        # When each member last answered a heartbeat, on any connection of the client.
        self.served_at: dict[int, float] = {}
        self._mutex = new_lock()
        self._watches: dict[Connection, set[WatchStream]] = {}

    @contextmanager
    def watching(self, router: Router, connection: Connection, watch: WatchStream) -> Iterator[None]:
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
        pinged: dict[int, WatchStream] = {}
        last_round = _clock.now()
        interval = _INTERVAL_S
        while True:
            router.detector.survey_if_due(connection)
            sleep(last_round + interval - _clock.now())
            with self._mutex:
                watches = self._watches[connection].copy()
                if not watches:
                    del self._watches[connection]
                    return

            for watch in watches:
                if pinged.get(watch.member) in watches and connection.heard_at[watch.member] < last_round:
                    watch.cancel()
            needs_probe = any(self.served_at.get(watch.member, -math.inf) < last_round for watch in watches)

            last_round = _clock.now()
            interval = _INTERVAL_S + max(watch.transfer_s for watch in watches)
            quiet_since = last_round - _INTERVAL_S / 2
            pinged = {watch.member: watch for watch in watches if connection.heard_at[watch.member] < quiet_since}
            for watch in pinged.values():
                watch.ping()
            # Behind a balancer, the probe says nothing about the members of the watches.
            if needs_probe and not router.is_serving(connection, interval) and not router.detector.is_balanced.is_set():
                router.leave(connection)
