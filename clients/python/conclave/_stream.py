"""One stream of a session."""

from collections import deque
from collections.abc import Callable, Iterator
from queue import SimpleQueue

import grpc

from . import _clock
from ._connection import Connection, Metadata
from ._errors import LostError
from ._heartbeats import Participant
from ._threads import Signal, new_queue, spawn
from .v1.lock_session_pb2 import LockSessionRequest, LockSessionResponse
from .v1.session_pb2 import HoldResponse

Handler = Callable[["Stream", LockSessionResponse], None]


def _paired(requests: SimpleQueue[LockSessionRequest | None]) -> Iterator[LockSessionRequest]:
    """Yield the requests up to None. An acquisition that is already queued behind a release carries that release.

    gRPC writes each message by itself, so the member would otherwise begin the release's commit without the other.
    """
    request = requests.get()
    while request is not None:
        if not request.HasField("release") or requests.empty():
            yield request
            request = requests.get()
            continue

        release, request = request, requests.get()
        # An older member sees only the repeated release, which must still precede an acquisition with `no_wait`.
        if request is not None and request.HasField("acquire") and not request.acquire.no_wait:
            request.acquire.release.CopyFrom(release.release)
            yield request
            yield release
            request = requests.get()
        else:
            yield release


class Stream:
    """A call of LockSession/Run.

    It passes each response to a handler, and then its status to the thread that sends heartbeats.
    """

    def __init__(self, connection: Connection, handle: Handler, metadata: Metadata) -> None:
        self.connection = connection
        # The session sets these when it starts the stream, and when it begins to send heartbeats.
        self.number = 0
        self.heartbeats: Participant | None = None
        # When the latest start or heartbeat was sent. The promise in a status counts from then.
        self.asked_at = 0.0
        # Set when a status or a failure arrives.
        self.responded = Signal()
        self._handle = handle
        self._statuses: deque[HoldResponse | Exception] = deque()

        self._requests: SimpleQueue[LockSessionRequest | None] = new_queue()
        self._call = connection.stream("/conclave.v1.LockSession/Run", self._outgoing(), LockSessionResponse, metadata)
        spawn("stream", self._receive)

    def send(self, request: LockSessionRequest) -> None:
        """Queue a request without blocking."""
        self._requests.put(request)

    def close(self) -> None:
        """End the stream, which starts the grace period if it is the session's newest."""
        self._call.cancel()
        self._requests.put(None)

    def next_status(self, timeout: float) -> HoldResponse:
        deadline = _clock.now() + timeout
        self.responded.clear()
        while not self._statuses:
            if not self.responded.wait(deadline - _clock.now()):
                raise TimeoutError("no response")
            self.responded.clear()

        status = self._statuses.popleft()
        if isinstance(status, Exception):
            raise status
        if status.ended:
            raise LostError("it expired or was revoked")
        return status

    def _outgoing(self) -> Iterator[LockSessionRequest]:
        # gRPC's sending thread runs this, so the wait for that thread is not deducted from the promise.
        for request in _paired(self._requests):
            if request.HasField("beat") or request.HasField("start"):
                self.asked_at = _clock.now()
            yield request

    def _deliver(self, status: HoldResponse | Exception) -> None:
        self._statuses.append(status)
        self.responded.set()

    def _receive(self) -> None:
        try:
            for response in self._call:
                self._handle(self, response)
                if response.HasField("status"):
                    if self.heartbeats and not response.status.ended:
                        self.heartbeats.distribute(response.others_safe_ms)
                    self._deliver(response.status)
            self._deliver(ConnectionError("the member ended the stream"))
        except grpc.RpcError as error:
            self._deliver(error)
