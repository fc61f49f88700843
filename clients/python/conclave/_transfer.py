"""One attempt at a call, whose request or response may take long on a slow link.

gRPC does not tell Python whether bytes are moving, and probes queue behind them. So a read counts as answered when the
headers of its response arrive. A write gets time for all unanswered bytes of its connection, given a sign of life:

- Small writes arrive one after another, so their responses must keep coming.
- Large writes can all end together, so one response is enough, also to a probe that was sent ahead of them.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import grpc

from . import _clock
from ._backlog import LARGE_BYTES
from ._connection import ATTEMPT_TIMEOUT_S, Connection, Metadata, Probes
from ._errors import ConclaveError, UnavailableError
from ._gevent import native_grpc
from ._overdue import CALL_OVERDUE_S, MisroutedError, await_response
from ._router import Router
from ._threads import Job, Signal, spawn
from ._watchdog import Watchdog

# The longest time between the responses to small writes on the slowest supported link, with a margin.
_RESPONSE_GAP_S = 1.5
# A write may be this many times slower than the last large one.
_RATE_MARGIN = 4
# Most reads end sooner, and then need no thread that supervises them.
_QUICK_READ_S = 0.1
# gRPC rejects a deadline that is too far away.
_MAX_TIMEOUT_S = 86400.0


def write(
    router: Router,
    connection: Connection,
    path: str,
    request: bytes,
    metadata: Metadata,
    deadline: float,
    give_up: Signal | None,
) -> bytes:
    """Make a call whose response is small. It looks at `give_up` about once a second."""
    with _upload(connection, len(request)) as is_uploading:
        with native_grpc():
            call = connection.unary(path).future(request, timeout=_timeout(deadline), metadata=metadata)
        try:
            responded = Signal()
            call.add_done_callback(lambda _: responded.set())
            if give_up:
                responded.causes.append(give_up.is_set)
            await_response(router, connection, responded, math.inf, is_uploading=is_uploading)
            if not call.done():
                raise UnavailableError("no member responded in time: no response")
            return call.result()
        finally:
            call.cancel()


@contextmanager
def _upload(connection: Connection, size: int) -> Iterator[Callable[[], bool]]:
    """Count a write as unanswered. Yield a function that tells whether a slow link can explain that."""
    began = _clock.now()

    def is_uploading() -> bool:
        # Later writes share the link too.
        backlog = max(first_backlog, connection.writes.bytes)
        if _clock.now() >= began + backlog / connection.upload_rate:
            return False

        heard_at = max(connection.heard_at.copy().values(), default=-math.inf)
        if size <= LARGE_BYTES:
            return _clock.now() < heard_at + _RESPONSE_GAP_S
        return heard_at > began or (connection.probe_ahead is not None and connection.probe_ahead.passed > 0)

    with connection.writes.adding(size) as first_backlog:
        if first_backlog - size <= LARGE_BYTES < first_backlog:
            connection.probe_ahead = Probes(connection, 1, 2 * CALL_OVERDUE_S)
        try:
            yield is_uploading
        except BaseException:
            # The link may have become slower.
            connection.upload_rate = LARGE_BYTES
            raise

    # On a link that has proved fast, a backlog must not excuse a silent member.
    elapsed = _clock.now() - began
    if size > LARGE_BYTES and elapsed > 0:
        connection.upload_rate = max(LARGE_BYTES, size / elapsed / _RATE_MARGIN)


def read(
    router: Router, connection: Connection, request: bytes, metadata: Metadata, deadline: float, timer: Watchdog
) -> bytes:
    """Read a range. A stream of one response is the same on the wire as a unary call, but reveals its headers early."""
    start: grpc.UnaryStreamMultiCallable[bytes, bytes] = connection.channel.unary_stream("/etcdserverpb.KV/Range")
    with native_grpc():
        call = start(request, timeout=_timeout(deadline), metadata=metadata)
    failures: list[Exception] = []

    def supervise() -> None:
        try:
            await_response(router, connection, Job("headers", call.initial_metadata).done, math.inf)
        except (ConnectionError, MisroutedError, ConclaveError, ValueError) as failure:
            failures.append(failure)
            call.cancel()

    alarm = partial(spawn, "read", supervise)
    timer.schedule(alarm, _clock.now() + _QUICK_READ_S)
    try:
        responses = list(call)
    except grpc.RpcError as error:
        if failures:
            raise failures.pop() from error.with_traceback(None)
        raise
    finally:
        timer.cancel(alarm)
        call.cancel()

    if not responses:
        raise ConnectionError("the member ended the call without a response")
    return responses[0]


def _timeout(deadline: float) -> float:
    return min(max(deadline - _clock.now(), ATTEMPT_TIMEOUT_S), _MAX_TIMEOUT_S)
