"""Limits how many sessions of a client resume at a time.

When a member fails, all of its sessions need a new stream. Thousands of simultaneous attempts would delay every thread
of the process, and so the heartbeats of the sessions that have just resumed.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from queue import Empty

from . import _clock
from ._threads import new_queue

_MAX_RESUMING = 32
# A session with less time may need all of it for the attempt itself.
MIN_AVAILABLE_S = 2.0
_POLL_INTERVAL_S = 0.5


class Turns:
    """For background threads only."""

    def __init__(self) -> None:
        self._free = new_queue()
        for _ in range(_MAX_RESUMING):
            self._free.put(True)

    @contextmanager
    def await_turn(self, deadline: float, is_needed: Callable[[], bool]) -> Iterator[None]:
        """Hold a turn during the block. Go without one after `deadline`, or once none is needed."""
        has_turn = False
        while not has_turn and is_needed() and (left := deadline - _clock.now()) > 0:
            with suppress(Empty):
                has_turn = self._free.get(timeout=min(left, _POLL_INTERVAL_S))
        try:
            yield
        finally:
            if has_turn:
                self._free.put(True)
