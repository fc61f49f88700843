"""A timer for deadlines that are usually postponed or cancelled. No check of a lock depends on it."""

import math
from collections.abc import Callable

from . import _clock
from ._threads import Condition, spawn

# Timers stop while the machine is suspended, so the thread looks at the clock this often.
_MAX_SLEEP_S = 0.5


class Watchdog:
    """One thread serves all alarms, and runs only while one is scheduled."""

    def __init__(self) -> None:
        self._mutex = Condition()
        self._deadlines: dict[Callable[[], None], float] = {}
        # No deadline is earlier.
        self._earliest = math.inf
        self._is_running = False

    def schedule(self, alarm: Callable[[], None], deadline: float) -> None:
        """Call `alarm` at `deadline`, instead of the time given before."""
        with self._mutex:
            self._deadlines[alarm] = deadline
            if deadline < self._earliest:
                self._earliest = deadline
                self._mutex.notify_all()
            if not self._is_running:
                spawn("watchdog", self._run)
                self._is_running = True

    def cancel(self, alarm: Callable[[], None]) -> None:
        with self._mutex:
            self._deadlines.pop(alarm, None)

    def _run(self) -> None:
        while (due := self._await_due()) is not None:
            for alarm in due:
                alarm()

    def _await_due(self) -> list[Callable[[], None]] | None:
        with self._mutex:
            while self._deadlines and (left := self._earliest - _clock.now()) > 0:
                self._mutex.wait(min(left, _MAX_SLEEP_S))
            if not self._deadlines:
                self._is_running = False
                return None

            now = _clock.now()
            due = [alarm for alarm, deadline in self._deadlines.items() if deadline <= now]
            for alarm in due:
                del self._deadlines[alarm]
            self._earliest = min(self._deadlines.values(), default=math.inf)
            return due
