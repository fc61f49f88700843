"""Runs a function whenever this process leads an election."""

import random
import time
from collections.abc import Callable
from typing import TypeVar

from ._client import RETRY_PAUSE_S, Client
from ._errors import AlarmError, ConclaveError, LostError, UnavailableError, log
from ._lock import Guard, Lock
from ._session import Session

T = TypeVar("T")
PASSING_ERRORS = (LostError, UnavailableError, AlarmError)
_MAX_PAUSE_S = 5.0


class Backoff:
    """The pauses between a candidate's attempts."""

    def __init__(self, election: str) -> None:
        self._election = election
        self._limit = RETRY_PAUSE_S
        self._last_failure = time.monotonic()

    def after(self, error: ConclaveError) -> float:
        """Log a failure, and return the seconds to wait."""
        log.warning("not leading %r, joining the election again: %s", self._election, error)
        now = time.monotonic()
        is_repeated = now - self._last_failure < 2 * _MAX_PAUSE_S
        self._limit = min(2 * self._limit, _MAX_PAUSE_S) if is_repeated else RETRY_PAUSE_S
        self._last_failure = now
        return random.uniform(self._limit / 2, self._limit)


def lead(
    client: Client,
    election: str,
    work: Callable[[Guard], T],
    *,
    value: bytes = b"",
    ttl: float = 10.0,
    grace: float | None = None,
) -> T:
    """Call `work(guard)` in this thread whenever this process leads. It must return soon after `guard.lost` is set.

    After a loss, stand by again, through outages of any length. If `work` returns while it leads, resign and return its
    result. Raise errors that a retry cannot clear, such as a wrong password, a closed client or a bug in `work`.
    """
    backoff = Backoff(election)
    while True:
        try:
            with Session(client, ttl=ttl, grace=grace) as session:
                guard = Lock(session, election, value=value).acquire()
                result = work(guard)
                guard._check_never_lost()
                return result
        except PASSING_ERRORS as error:
            time.sleep(backoff.after(error))
