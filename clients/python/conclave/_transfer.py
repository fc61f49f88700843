"""One attempt at a call, whose request or response may take long on a slow link.

gRPC does not tell Python whether bytes are moving, and probes queue behind them. So a read counts as answered when the
headers of its response arrive. A write gets time for all unanswered bytes of its connection, given a sign of life:

- Small writes arrive one after another, so their responses must keep coming.
- Large writes can all end together, so one response is enough, also to a probe that was sent ahead of them.
"""

import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import grpc

from . import _clock
from ._backlog import LARGE_BYTES
from ._balancer import Call, Copy, send_unary
from ._connection import ATTEMPT_TIMEOUT_S, Connection, Metadata, probe_failure
from ._errors import UnavailableError
from ._gevent import native_grpc
from ._router import CALL_OVERDUE_S, Router
from ._threads import Job, Signal
from ._watchdog import Watchdog

Transfer = Callable[[Router, Connection, Metadata, float], bytes]
# The longest time between the responses to small writes on the slowest supported link, with a margin.
_RESPONSE_GAP_S = 1.5
# A write may be this many times slower than the last large one.
_RATE_MARGIN = 4
# Most reads end sooner, and then need no thread that supervises them.
_QUICK_READ_S = 0.1
# gRPC rejects a deadline that is too far away.
_MAX_TIMEOUT_S = 86400.0


def write(
    path: str,
    request: bytes,
    headers: Metadata,
    give_up: Signal | None,
    router: Router,
    connection: Connection,
    metadata: Metadata,
    deadline: float,
) -> bytes:
    """Make a call whose response is small. It looks at `give_up` about once a second.

    `headers` has its idempotency key, and is empty if the call is harmless to repeat.
    """

    def send() -> Copy[grpc.Future[bytes]]:
        copy = send_unary(connection.start, path, request, metadata + headers, _timeout(deadline))
        if give_up:
            copy.responded.causes.append(give_up.is_set)
        return copy

    def may_copy() -> bool:
        # If the server ignores the key, a late copy can undo the caller's next write.
        return not headers or router.detector.deduplicates(connection, metadata)

    with _upload(connection, len(request)) as is_uploading:
        copies = Call(router.detector, connection, send, is_excused=lambda: is_uploading() or not may_copy())
        call = router.await_response(copies, is_uploading=is_uploading)
        if call.cancel():
            raise UnavailableError("no member responded in time: no response")
        return call.result()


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
        probe = connection.probe_ahead
        return heard_at > began or (probe is not None and probe.done() and not probe_failure(probe))

    with connection.writes.adding(size) as first_backlog:
        if first_backlog - size <= LARGE_BYTES < first_backlog:
            connection.probe_ahead = connection.start_probe(2 * CALL_OVERDUE_S)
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
    request: bytes, timer: Watchdog, router: Router, connection: Connection, metadata: Metadata, deadline: float
) -> bytes:
    """Read a range. A stream of one response is the same on the wire as a unary call, but reveals its headers early."""

    def start() -> grpc._CallIterator[bytes]:
        method: grpc.UnaryStreamMultiCallable[bytes, bytes] = connection.channel.unary_stream("/etcdserverpb.KV/Range")
        with native_grpc():
            return method(request, timeout=_timeout(deadline), metadata=metadata)

    first = start()
    calls = itertools.chain([first], iter(start, None))
    supervisors: list[Job[grpc._CallIterator[bytes]]] = []

    def send() -> Copy[grpc._CallIterator[bytes]]:
        call = next(calls)
        return Copy(call, Job("headers", call.initial_metadata).done, call.cancel)

    def supervise() -> None:
        supervisors.append(Job("read", lambda: router.await_response(Call(router.detector, connection, send))))

    timer.schedule(supervise, _clock.now() + _QUICK_READ_S)
    try:
        responses = list(first)
    except grpc.RpcError as error:
        if not supervisors:
            raise
        # The supervisor cancels the first call if a copy wins, or if the connection has failed.
        error.__traceback__ = None
        responses = list(supervisors.pop().result())
    finally:
        timer.cancel(supervise)
        first.cancel()

    if not responses:
        raise ConnectionError("the member ended the call without a response")
    return responses[0]


def _timeout(deadline: float) -> float:
    return min(max(deadline - _clock.now(), ATTEMPT_TIMEOUT_S), _MAX_TIMEOUT_S)
