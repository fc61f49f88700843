"""Runs a function whenever this process leads an election."""

import asyncio
import inspect
import random
import threading
import time
from collections.abc import Callable
from typing import TypeVar, overload

from ._client import MAX_REJOIN_PAUSE_S, RETRY_PAUSE_S, Client
from ._errors import AlarmError, ConclaveError, LostError, OutdatedLoginError, UnavailableError, log
from ._lock import Guard, Lock
from ._lock_base import LockBase
from ._session import Session
from ._threads import spawn

T = TypeVar("T")
PASSING_ERRORS = (LostError, UnavailableError, AlarmError, OutdatedLoginError)
# How long the thread that waits for `stop` can outlive its term.
_STOP_WAIT_S = 1.0
# A chain of causes can be a cycle.
_MAX_WRAPPERS = 16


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
        is_repeated = now - self._last_failure < 2 * MAX_REJOIN_PAUSE_S
        self._limit = min(2 * self._limit, MAX_REJOIN_PAUSE_S) if is_repeated else RETRY_PAUSE_S
        if isinstance(error, OutdatedLoginError):
            # Each wrong password costs a member a slow check.
            self._limit = MAX_REJOIN_PAUSE_S
        self._last_failure = now
        return random.uniform(self._limit / 2, self._limit)


@overload
def lead(
    client: Client,
    election: str,
    work: Callable[[Guard], T],
    *,
    value: bytes = b"",
    ttl: float = 10.0,
    grace: float | None = None,
    stop: None = None,
) -> T: ...


@overload
def lead(
    client: Client,
    election: str,
    work: Callable[[Guard], T],
    *,
    value: bytes = b"",
    ttl: float = 10.0,
    grace: float | None = None,
    stop: threading.Event,
) -> T | None: ...


def lead(
    client: Client,
    election: str,
    work: Callable[[Guard], T],
    *,
    value: bytes = b"",
    ttl: float = 10.0,
    grace: float | None = None,
    stop: threading.Event | None = None,
) -> T | None:
    """Call `work(guard)` in this thread whenever this process leads. It must return soon after `guard.lost` is set.

    After a loss, stand by again, through outages of any length. If `work` returns while it leads, resign and return its
    result. Raise errors that a retry cannot clear, such as a wrong first password, a closed client or a bug in `work`.

    When `stop` is set, a standby returns None. A leader's `guard.lost` is set, but it leads, and can write, until
    `work` has returned.
    """
    if isinstance(stop, asyncio.Event):
        raise TypeError("conclave.lead needs a threading.Event; conclave.aio has `lead` for asyncio")
    if inspect.iscoroutinefunction(work):
        raise TypeError("conclave.lead cannot await its work; conclave.aio has `lead` for asyncio")
    stop = stop or threading.Event()
    backoff = Backoff(election)
    while not stop.is_set():
        try:
            with Session(client, ttl=ttl, grace=grace) as session:
                return _lead_once(Lock(session, election, value=value), work, stop)
        except PASSING_ERRORS as error:
            if not stop.is_set():
                stop.wait(backoff.after(error))
    return None


def _lead_once(lock: Lock, work: Callable[[Guard], T], stop: threading.Event) -> T | None:
    entry, _ = lock._prepare(None)

    def pass_on_stop() -> None:
        while not entry.lost.is_set():
            if stop.wait(_STOP_WAIT_S):
                entry.lost.set()
                entry.settled.set()

    lock._enqueue(entry)
    spawn("stop", pass_on_stop)
    entry.settled.wait()
    if entry.error:
        raise entry.error
    if stop.is_set() or not entry.token:
        return None

    guard = Guard(lock, entry)
    try:
        result = work(guard)
    except Exception as failure:
        if not stop.is_set():
            raise_interruption(guard, failure)
        raise
    if not (stop.is_set() and guard.protected):
        guard._check_never_lost()
    return result


def raise_interruption(guard: LockBase, failure: Exception) -> None:
    """If a loss or a passing error may have made the work fail, raise that instead, so that the candidate rejoins."""
    if isinstance(failure, PASSING_ERRORS):
        return
    interruption = _wrapped_interruption(failure, PASSING_ERRORS, _MAX_WRAPPERS)
    try:
        guard._check_never_lost()
    except LostError as loss:
        interruption = loss
    if interruption:
        raise type(interruption)(f"{interruption}; the work raised {failure!r}") from failure


def _wrapped_interruption(
    error: BaseException | None, kinds: tuple[type[ConclaveError], ...], depth: int
) -> ConclaveError | None:
    if error is None or depth == 0:
        return None
    if isinstance(error, kinds):
        return error
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, (_wrapped_interruption(inner, kinds, depth - 1) for inner in error.exceptions)), None)
    # Work that turns an outage or an alarm into an error of its own has chosen to give up.
    return _wrapped_interruption(error.__cause__, (LostError, OutdatedLoginError), depth - 1)
