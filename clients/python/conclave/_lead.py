"""Runs a function whenever this process leads an election."""

import asyncio
import inspect
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypedDict, Unpack, overload

import grpc

from . import _clock
from ._client import Client
from ._connection import RETRY_PAUSE_S
from ._errors import ConclaveError, HandoverError, OutdatedLoginError, log
from ._interruption import PASSING_ERRORS, raise_interruption
from ._lock import Guard, Lock
from ._login import MAX_REJOIN_PAUSE_S
from ._session import Session
from ._threads import Job, Signal, spawn, spawn_beside_caller, wait_for_any

# How long the thread that waits for `stop` can outlive `lead`.
_STOP_WAIT_S = 1.0
_RESIGNATION_WAIT_S = 1.0


class LeadOptions(TypedDict, total=False):
    value: bytes
    ttl: float
    grace: float | None


class Backoff:
    """Growing, random pauses between the attempts of a candidate or a registration."""

    def __init__(self) -> None:
        self._limit = RETRY_PAUSE_S
        self._last_failure = _clock.now()

    def after(self, error: ConclaveError) -> float:
        """Return the seconds to wait after a failure."""
        now = _clock.now()
        is_repeated = now - self._last_failure < 2 * MAX_REJOIN_PAUSE_S
        self._limit = min(2 * self._limit, MAX_REJOIN_PAUSE_S) if is_repeated else RETRY_PAUSE_S
        if isinstance(error, OutdatedLoginError):
            # Each wrong password costs a member a slow check.
            self._limit = MAX_REJOIN_PAUSE_S
        self._last_failure = now
        return random.uniform(self._limit / 2, self._limit)


@overload
def lead[T](
    client: Client, election: str, work: Callable[[Guard], T], *, stop: None = None, **options: Unpack[LeadOptions]
) -> T: ...


@overload
def lead[T](
    client: Client, election: str, work: Callable[[Guard], T], *, stop: threading.Event, **options: Unpack[LeadOptions]
) -> T | None: ...


def lead[T](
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
    `work` has returned. An administrator's handover does the same, but then discards the result and stands by again.
    """
    if isinstance(stop, asyncio.Event):
        raise TypeError("conclave.lead needs a threading.Event; conclave.aio has `lead` for asyncio")
    if inspect.iscoroutinefunction(work):
        raise TypeError("conclave.lead cannot await its work; conclave.aio has `lead` for asyncio")

    backoff = Backoff()
    former: Session | None = None
    with _as_signal(stop) as stopped:
        while not stopped.is_set():
            try:
                session = _open_unless(stopped, lambda: Session(client, ttl=ttl, grace=grace))
                if session is None:
                    break
                revoke_again(former)
                former = session
                try:
                    return _lead_once(Lock(session, election, value=value), work, stopped)
                except KeyboardInterrupt, SystemExit:
                    stopped.set()  # Shortens the wait below.
                    raise
                finally:
                    resigned, timeout = resign(session)
                    wait_for_any(resigned, stopped)
                    resigned.wait(timeout)
            except HandoverError as handover:
                log_handover(election, handover)
            except PASSING_ERRORS as error:
                if stopped.is_set():
                    log_last_error(election, error)
                else:
                    log_rejoining(election, error)
                    stopped.wait(backoff.after(error))
    return None


def log_rejoining(election: str, error: ConclaveError) -> None:
    # An error of the work is discarded here, and may be a bug.
    discarded = None if isinstance(error.__cause__, grpc.RpcError) else error.__cause__
    log.warning("not leading %r, joining the election again: %s", election, error, exc_info=discarded)


def log_handover(election: str, handover: HandoverError) -> None:
    if handover.__cause__:
        log.warning("the work failed during a handover of %r", election, exc_info=handover.__cause__)
    log.info("left the election %r for a handover", election)


def log_last_error(election: str, error: ConclaveError) -> None:
    """Report an error that a stopped candidate does not raise. It may mean that the work's last write is missing."""
    log.warning("left the election %r after an error: %s", election, error, exc_info=error)


def resign(session: Session) -> tuple[Signal, float]:
    """Close a session in the background. Return the signal of its end, and how long a stopped candidate awaits that.

    In an outage, the session expires instead.
    """
    timeout = _RESIGNATION_WAIT_S if session._is_connected else _RESIGNATION_WAIT_S / 4
    session._end()
    return Job("resign", session.close).done, timeout


def revoke_again(former: Session | None) -> None:
    """Repeat the previous term's resignation, once the cluster responds again.

    An outage makes it fail, and renews all leases. The former key would then block the election for another TTL.
    """
    if former:
        resign(former)


@contextmanager
def _as_signal(stop: threading.Event | None) -> Iterator[Signal]:
    stopped = Signal()

    def pass_on(event: threading.Event) -> None:
        while not stopped.is_set():
            if event.wait(_STOP_WAIT_S):
                stopped.set()

    if stop:
        stopped.causes.append(stop.is_set)
        spawn_beside_caller("stop", lambda: pass_on(stop))
    try:
        yield stopped
    finally:
        stopped.set()


def _open_unless(stopped: Signal, open_session: Callable[[], Session]) -> Session | None:
    opening = Job("open", open_session)

    def discard() -> None:
        with suppress(ConclaveError, ValueError):
            opening.result().close()

    session = None
    try:
        wait_for_any(opening.done, stopped)
        session = opening.result() if opening.done.is_set() else None
    finally:
        if session is None:
            spawn("close", discard)
    return session


def _lead_once[T](lock: Lock, work: Callable[[Guard], T], stopped: Signal) -> T | None:
    lock._can_hand_over = True
    entry, _ = lock._prepare(None)
    lock._enqueue(entry)
    wait_for_any(entry.settled, stopped)
    if stopped.is_set():
        return None
    lock._check_grant(entry)

    guard = Guard(lock, entry)
    entry.lost.causes.append(stopped.is_set)
    try:
        with stopped.listening(entry.lost.set), lock._table.handover.listening(entry.lost.set):
            result = work(guard)
    except Exception as failure:
        if not stopped.is_set():
            guard._check_no_handover(failure)
            raise_interruption(guard, failure)
        raise
    if not stopped.is_set():
        guard._check_no_handover()
    if not (stopped.is_set() and guard.protected):
        guard._check_never_lost()
    return result
