"""One attempt at a call, whose request or response may take long on a slow link.

gRPC does not tell Python whether bytes are moving, and probes queue behind them. So a read counts as answered when the
headers of its response arrive. A large request gets time for its size, if a probe that was sent just ahead has passed.
"""

import math

import grpc

from . import _clock
from ._connection import ATTEMPT_TIMEOUT_S, Connection, Metadata, Probes
from ._gevent import native_grpc
from ._overdue import CALL_OVERDUE_S, await_response
from ._router import Router
from ._threads import Job, Signal

RANGE = "/etcdserverpb.KV/Range"
# The bytes that the slowest supported link moves in a second. A larger request could delay a heartbeat.
LARGE_BYTES = 16_000
# Most reads end sooner, and then need no thread that waits for their headers.
_QUICK_READ_S = 0.05
# gRPC rejects a deadline that is too far away.
_MAX_TIMEOUT_S = 86400.0


def exchange(
    router: Router, path: str, request: bytes, connection: Connection, metadata: Metadata, deadline: float
) -> bytes:
    timeout = min(max(deadline - _clock.now(), ATTEMPT_TIMEOUT_S), _MAX_TIMEOUT_S)
    uploaded_by = _clock.now() + len(request) / LARGE_BYTES
    ahead = Probes(connection, 1, 2 * CALL_OVERDUE_S) if len(request) > LARGE_BYTES else None

    def is_uploading() -> bool:
        return ahead is not None and ahead.passed > 0 and _clock.now() < uploaded_by

    with native_grpc():
        if path == RANGE:
            # This is the same on the wire as a unary call, which would reveal its headers only at its end.
            read: grpc.StreamUnaryMultiCallable[bytes, bytes] = connection.channel.stream_unary(path)
            call = read.future(iter([request]), timeout=timeout, metadata=metadata)
        else:
            call = connection.unary(path).future(request, timeout=timeout, metadata=metadata)

    try:
        responded = Signal()
        call.add_done_callback(lambda _: responded.set())
        if path == RANGE and not responded.wait(_QUICK_READ_S):
            Job("headers", call.initial_metadata).done.listen(responded.set)
        await_response(router, connection, responded, math.inf, is_uploading=is_uploading)
        response = call.result()
    finally:
        call.cancel()
    connection.record_response(response)
    return response
