"""Opens a session, sends its heartbeats and resumes it at another member.

A session uses one stream of LockSession/Run at a time. The member answers the start of the stream and each heartbeat
with a *status*, which says for how long the session cannot expire.

One thread (`_keep`) sends the heartbeats, and replaces a stream that fails or falls silent. The stream's own thread
records each promise, and the client's `Watchdog` wakes the holders when the promised time has passed.
"""

import itertools
import os
import random
import socket
import sys
import threading
import time
from contextlib import suppress

import grpc

from . import _clock
from . import _etcd_pb2 as etcd
from ._balancer import CALL_COPY_DELAY_S, URGENT_COPY_DELAY_S, Call, Copy
from ._client import Client, Closable, core_of
from ._connection import ATTEMPT_TIMEOUT_S, RETRY_PAUSE_S, Connection, Metadata
from ._errors import ClosedError, ConclaveError, DeniedError, LostError, OutdatedLoginError, UnavailableError, log
from ._heartbeats import DEFAULT_INTERVAL_S, Participant, heartbeat_interval, heartbeat_wait
from ._router import CALL_OVERDUE_S
from ._stream import Stream
from ._table import LockTable
from ._threads import sleep, spawn, start_clean_up
from ._turns import MIN_AVAILABLE_S
from .v1.lock_session_pb2 import ClientProcess, LockSessionRequest, SessionStream, StartSession
from .v1.session_pb2 import Beat, EndReason, Open

# A response may have to wait behind a message for each lock.
_ALLOWANCE_PER_LOCK_S = 0.001
# The newest stream may be this many times slower than a superseded one.
_LATENCY_MARGIN = 1.5
# The timeline shows this as the cause of the end.
_HANDED_OVER = (("conclave-end-reason-bin", EndReason(handed_over=True).SerializeToString()),)


def _this_process() -> ClientProcess:
    program = os.path.basename(sys.argv[0]) if sys.argv else ""
    host, program = (text.encode(errors="replace").decode() for text in (socket.gethostname(), program))
    return ClientProcess(host=host, pid=os.getpid(), program="python" if program in ("", "-", "-c") else program)


class Session(Closable):
    """A lease that a background thread keeps alive. `id` is its lease ID.

    It ends `ttl` seconds after this process falls silent, or `grace` seconds (by default half of `ttl`) after its
    connection closes. Locks are protected for at most `grace` from the last heartbeat, so choose at least twice the
    longest outage that they must survive.

    With `early_release`, releasing a lock does not wait for the commit. Another session can then still find it held,
    and a process that exits without `close` can leave it held for `grace`.

    With `early_handover`, the next waiter may get a lock before its release is committed, if every `put` and `write`
    under it has got its result. Do not set it if the program builds its own conditions from a lock's key and token.
    """

    def __init__(
        self,
        client: Client,
        *,
        ttl: float = 10.0,
        grace: float | None = None,
        early_release: bool = False,
        early_handover: bool = False,
    ) -> None:
        self._ttl = ttl
        self._grace = ttl / 2 if grace is None else grace
        if not (1 <= ttl <= 86400 and 0.1 <= self._grace <= ttl):
            raise ValueError("ttl must be 1 to 86400 seconds, and grace 0.1 seconds to ttl")

        self.id = 0
        self._interval = heartbeat_interval(ttl, self._grace)
        self._core = core_of(client)
        self._early_release = early_release
        self._table = LockTable(self._core.watchdog, early_handover=early_handover)
        self._stream_numbers = itertools.count(1)
        # When the last request that got a status was sent.
        self._last_heard = 0.0
        self._is_connected = True
        self._is_closed = False
        # Set if the session ended because a member refused the client's credentials or permissions.
        self._denial: DeniedError | None = None
        # `is_lost` is whether `ended` or `protected` has shown the thread a loss.
        self._polled = threading.local()

        self._core.has_sessions = True
        self._stream = self._core.retry(self._open)
        spawn("session", self._keep)
        # Once a member is silent, only one other may be left to respond.
        self._core.router.detector.survey_if_due(self._stream.connection)

    @property
    def ended(self) -> bool:
        """Whether the session is closed or lost for good."""
        has_ended = self._table.ended.is_set() or self._core.is_inherited
        if has_ended:
            self._polled.is_lost = True
        return has_ended

    @property
    def protected(self) -> bool:
        """Whether the session cannot have expired. It can become true again after a short outage."""
        self._polled.is_lost = not self._is_protected
        return not self._polled.is_lost

    def close(self) -> None:
        """End the session and release its locks. If no member responds, it expires instead."""
        if self._core.is_inherited:
            return
        self._end()
        if revoked := start_clean_up(self._revoke):
            revoked.wait(min(self._core.timeout, self._ttl) + ATTEMPT_TIMEOUT_S)
        elif not sys.is_finalizing():
            self._revoke()

    @property
    def _is_protected(self) -> bool:
        return self._table.protected and not self._core.is_inherited

    def _end(self) -> None:
        if not self._core.is_inherited:
            self._is_closed = True
            self._table.end("it was closed")

    def _revoke(self) -> None:
        headers = _HANDED_OVER if self._table.handover.is_set() else ()
        with suppress(ConclaveError):
            self._core.call("/etcdserverpb.Lease/LeaseRevoke", etcd.LeaseRevokeRequest(id=self.id), headers)

    def _open(self, connection: Connection, metadata: Metadata, deadline: float) -> Stream:
        if self.ended:
            raise LostError("it was closed")
        deadline = max(deadline, _clock.now() + ATTEMPT_TIMEOUT_S)
        try:
            stream = self._start(connection, metadata, deadline)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                raise ConclaveError("sessions need a Conclave server") from error
            raise
        self._core.record_success(metadata)
        return stream

    def _start(self, connection: Connection, metadata: Metadata, deadline: float) -> Stream:
        """Return a stream that has its first status.

        Each copy supersedes the earlier ones. They stay open meanwhile, because closing one can start the grace period.
        """
        ttl_ms = round(self._ttl * 1000)
        grace_ms = round(self._grace * 1000)
        sent: list[float] = []
        latencies: list[float] = []

        def send() -> Copy[Stream]:
            sent.append(began := _clock.now())
            stream = Stream(connection, self._table.handle, metadata)
            stream.responded.listen(lambda: latencies.append(_clock.now() - began))
            stream.number = next(self._stream_numbers)
            request = Open(session=self.id, stream=stream.number, ttl_ms=ttl_ms, grace_ms=grace_ms)
            start = StartSession(open=request, process=_this_process())
            self._table.attach(stream, start)
            return Copy(stream, stream.responded, stream.close)

        def is_excused() -> bool:
            # A superseded stream's response shows how slow the healthy members are.
            return _clock.now() < sent[-1] + _LATENCY_MARGIN * min(latencies, default=0)

        router = self._core.router
        # Each start of a new session can create a lease.
        delay = URGENT_COPY_DELAY_S + len(self._table) * _ALLOWANCE_PER_LOCK_S if self.id else CALL_COPY_DELAY_S
        call = Call(router.detector, connection, send, delay, is_excused=is_excused, can_race=False)
        stream = router.await_response(call, deadline, self._response_timeout() if self.id else CALL_OVERDUE_S)
        stream.responded.listeners.clear()
        try:
            self._await_status(stream, sent[-1], 0)
        except BaseException:
            stream.close()
            raise
        return stream

    def _response_timeout(self) -> float:
        return min(self._grace / 4, ATTEMPT_TIMEOUT_S) + len(self._table) * _ALLOWANCE_PER_LOCK_S

    def _await_status(self, stream: Stream, sent: float, timeout: float) -> None:
        status = stream.next_status(timeout)
        self.id = status.session
        self._last_heard = sent
        self._is_connected = True
        member = status.header.member_id
        stream.connection.heard_at[member] = self._core.watch_monitor.served_at[member] = _clock.now()

    def _accept(self, sent: float, safe_ms: int) -> None:
        """Take the promise that another session's heartbeat has brought."""
        # Protection returns only by the session's own stream, where the loss of a lock comes before the status.
        if self._table.protected:
            self._last_heard = max(self._last_heard, sent)
            self._table.extend(sent + safe_ms / 1000)

    def _keep(self) -> None:
        reason = "its thread failed"
        try:
            while not self.ended:
                stream = self._stream
                name = SessionStream(session=self.id, stream=stream.number)
                stream.heartbeats = Participant(stream.connection.heartbeats, name, self._interval, self._accept)
                try:
                    with stream.heartbeats as participant:
                        self._send_heartbeats(stream, participant)
                except (TimeoutError, ConnectionError, grpc.RpcError) as failure:
                    self._is_connected = False
                    if not isinstance(failure, TimeoutError):
                        self._core.router.leave(stream.connection)
                    self._core.router.leave_if_chosen_before(self._last_heard)
                    # Closing the old stream first would start the grace period.
                    self._stream = self._resume()
                    stream.close()
        except ConclaveError as error:
            reason = str(error)
            self._denial = error if isinstance(error, DeniedError) else None
            if not self.ended:
                log.warning("session %x was lost: %s", self.id, error)
        finally:
            self._table.end(reason)
            self._stream.close()

    def _is_unconfirmed_after(self, stream: Stream, last_heard: float, seconds: float) -> bool:
        """Pause until `seconds` after `last_heard`, and return whether no promise has come since then."""
        # Unlike a sleep, this raises at once if the stream or session ends.
        with suppress(TimeoutError):
            stream.next_status(max(0, last_heard + seconds - _clock.now()))
        return self._last_heard == last_heard and not self.ended

    def _send_heartbeats(self, stream: Stream, participant: Participant) -> None:
        numbers = itertools.count(1)
        while not self.ended:
            last_heard = self._last_heard
            wait = heartbeat_wait(self._interval, time.time() - (_clock.now() - last_heard))
            if not self._is_unconfirmed_after(stream, last_heard, wait):
                continue

            self._core.renew_token_if_due()
            sent = _clock.now()
            timeout = self._response_timeout()
            others = participant.begin_heartbeat(last_heard, sent)
            if others is None:
                # The wait for the promise comes out of the timeout, so a silent member is noticed no later.
                delay = min(self._interval, DEFAULT_INTERVAL_S) / 4
                if not self._is_unconfirmed_after(stream, last_heard, wait + delay):
                    continue
                sent = _clock.now()
                timeout -= delay

            stream.send(LockSessionRequest(beat=Beat(number=next(numbers)), others=others))
            try:
                self._await_status(stream, sent, timeout)
            except TimeoutError:
                self._await_late_status(stream, sent)

    def _await_late_status(self, stream: Stream, sent: float) -> None:
        """Go on waiting for an overdue status, until the router has a connection on which to resume."""
        self._is_connected = False
        self._core.router.doubt_if_chosen_before(sent)
        found = None
        while not found and _clock.now() < self._last_heard + self._ttl:
            with suppress(UnavailableError):
                found = self._core.router.connect(RETRY_PAUSE_S)
            with suppress(TimeoutError):
                return self._await_status(stream, sent, 0)
        raise TimeoutError("no response")

    def _open_in_turn(self, connection: Connection, metadata: Metadata, deadline: float) -> Stream:
        # Locks lose their protection before the session ends, so they need no turn. Nor does a session that is running
        # out of time. The jitter keeps many from doing so at once.
        available = min(self._grace, self._ttl / 2)
        latest = self._last_heard + available * random.uniform(1 / 2, 5 / 6) if available >= MIN_AVAILABLE_S else 0
        with self._core.turns.await_turn(latest, lambda: len(self._table) == 0 and not self.ended):
            if connection.failed.is_set():
                raise ConnectionError("the connection has failed")
            return self._open(connection, metadata, deadline)

    def _resume(self) -> Stream:
        deadline = self._last_heard + self._ttl
        while True:
            sleep(min(RETRY_PAUSE_S, self._grace / 32))
            try:
                return self._core.retry(self._open_in_turn, deadline - _clock.now())
            except OutdatedLoginError as error:
                log.warning("cannot resume session %x, retrying: %s", self.id, error)
                self._core.login.await_new_password(self._table.ended, deadline)
                if _clock.now() >= deadline:
                    raise
            except ConclaveError as error:
                if isinstance(error, LostError | DeniedError | ClosedError) or _clock.now() >= deadline:
                    raise
                self._core.router.leave_if_chosen_before(_clock.now())
