"""Reports why callers keep waiting, at a rate that does not depend on their number."""

import math

from . import _clock
from ._errors import log
from ._threads import new_lock

# Shorter waits are normal during an election.
_QUIET_WAIT_S = 3.0
_WARNING_INTERVAL_S = 10.0


class WaitLog:
    """Thread-safe. `message` has one placeholder, for the cause."""

    def __init__(self, message: str) -> None:
        self._message = message
        self._mutex = new_lock()
        self._warned_at = -math.inf

    def warn_if_due(self, waiting_since: float, cause: str) -> None:
        now = _clock.now()
        with self._mutex:
            if now < waiting_since + _QUIET_WAIT_S or now < self._warned_at + _WARNING_INTERVAL_S:
                return
            self._warned_at = now
        log.warning(self._message, cause)
