"""Lets the sessions of one connection share their heartbeats.

A heartbeat *names* the other streams that have used half of their interval, and the member's response has a promise for
each. A named stream sends no heartbeat of its own, unless that promise is late or missing.
"""

import math
from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import Self

from . import _clock
from ._threads import new_lock
from .v1.lock_session_pb2 import SessionStream

# The most streams that one heartbeat may name.
_MAX_OTHERS = 256
# How long a stream stays out of its group after a refusal. Behind a balancer, the streams may be at different members,
# which always refuse.
_TIME_ALONE_S = 60.0
DEFAULT_INTERVAL_S = 1.0
# Proxies end a stream that is idle for a minute, and heartbeats also prompt the renewal of the login.
_MAX_INTERVAL_S = 30.0


def heartbeat_interval(ttl: float, grace: float) -> float:
    """Return an interval that leaves a session the time to outlast an outage of half its grace period.

    The TTL matters too, because no promise outlasts the lease, which a member renews only when a heartbeat arrives.
    """
    proportional = min(grace / 5, ttl / 10, _MAX_INTERVAL_S)
    return max(proportional, min(grace / 4, DEFAULT_INTERVAL_S))


def heartbeat_wait(interval: float, last_wall_time: float) -> float:
    """Return the time from one heartbeat to the next, moved back to a multiple of a tenth of the interval.

    The heartbeats of a fleet then arrive in bursts, each of which wakes a member only once. The wait itself is
    monotonic, so a step of the wall clock costs at most that tenth, once.
    """
    spacing = interval / 10
    offset = last_wall_time % spacing
    # A wall clock that runs slow puts each heartbeat just before its multiple, which must not shorten every wait.
    return interval if offset > 0.95 * spacing else interval - offset


class HeartbeatGroup:
    """The session streams of one connection."""

    def __init__(self) -> None:
        self.mutex = new_lock()
        self.participants: set[Participant] = set()


class Participant:
    """One stream's place in a group, during a `with` block.

    `accept` gets each promise for the stream: when its heartbeat was sent, and the milliseconds that it grants.
    """

    def __init__(
        self, group: HeartbeatGroup, name: SessionStream, interval: float, accept: Callable[[float, int], None]
    ) -> None:
        self._group = group
        self._name = name
        self._interval = interval
        self._accept = accept
        # When the latest heartbeat of this stream, or that names it, was sent.
        self._last_sent = -math.inf
        self._alone_until = -math.inf
        # The streams that this one's unanswered heartbeat names, and when it was sent.
        self._named: list[Participant] = []
        self._named_at = 0.0

    def __enter__(self) -> Self:
        with self._group.mutex:
            self._group.participants.add(self)
        return self

    def __exit__(self, *_: object) -> None:
        with self._group.mutex:
            self._group.participants.discard(self)

    def begin_heartbeat(self, last_heard: float, now: float) -> list[SessionStream] | None:
        """Return the streams that a heartbeat must name, or None if another has named this one after `last_heard`."""
        with self._group.mutex:
            if now < self._alone_until:
                return []
            if self._last_sent > last_heard:
                return None

            self._last_sent = self._named_at = now
            self._named = [other for other in self._group.participants if other._is_due(now)][:_MAX_OTHERS]
            for other in self._named:
                other._last_sent = now
            return [other._name for other in self._named]

    def distribute(self, promises: Sequence[int]) -> None:
        """Pass the promises that came with a status to the sessions that the heartbeat named."""
        with self._group.mutex:
            for other, safe_ms in zip_longest(self._named, promises):
                if not safe_ms:
                    other._alone_until = _clock.now() + _TIME_ALONE_S
                elif other in self._group.participants:
                    other._accept(self._named_at, safe_ms)
            self._named = []

    def _is_due(self, now: float) -> bool:
        return now >= max(self._alone_until, self._last_sent + self._interval / 2)
