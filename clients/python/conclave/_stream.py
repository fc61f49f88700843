"""One stream of a session."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from queue import Empty, SimpleQueue

import grpc

from ._connection import Connection, Metadata
from ._errors import LostError
from ._heartbeats import Participant
from ._threads import spawn
from .v1.lock_session_pb2 import LockSessionRequest, LockSessionResponse
from .v1.session_pb2 import HoldResponse

Handler = Callable[["Stream", LockSessionResponse], None]


class Stream(ABC):
    """Passes each response to a handler, and then its status to the thread that sends heartbeats."""

    def __init__(self, connection: Connection, handle: Handler) -> None:
        self.connection = connection
        # The session sets these when it starts the stream, and when it begins to send heartbeats.
        self.number = 0
        self.heartbeats: Participant | None = None
        self._handle = handle
        self._statuses: SimpleQueue[HoldResponse | Exception] = SimpleQueue()

    @abstractmethod
    def send(self, request: LockSessionRequest) -> None:
        """Queue a request without blocking."""

    @abstractmethod
    def close(self) -> None:
        """End the stream, which starts the grace period if it is the session's newest."""

    def next_status(self, timeout: float) -> HoldResponse:
        try:
            status = self._statuses.get(timeout=timeout)
        except Empty:
            raise TimeoutError("no response") from None
        if isinstance(status, Exception):
            raise status
        if status.ended:
            raise LostError("it expired or was revoked")
        return status

    def _receive(self, responses: Iterable[LockSessionResponse]) -> None:
        try:
            for response in responses:
                self._handle(self, response)
                if response.HasField("status"):
                    if self.heartbeats and not response.status.ended:
                        self.heartbeats.distribute(response.others_safe_ms)
                    self._statuses.put(response.status)
            self._statuses.put(ConnectionError("the member ended the stream"))
        except grpc.RpcError as error:
            self._statuses.put(error)


class RunStream(Stream):
    """A call of conclave.v1.LockSession/Run."""

    def __init__(self, connection: Connection, handle: Handler, metadata: Metadata) -> None:
        super().__init__(connection, handle)
        self._requests: SimpleQueue[LockSessionRequest | None] = SimpleQueue()
        run = connection.channel.stream_stream(
            "/conclave.v1.LockSession/Run", LockSessionRequest.SerializeToString, LockSessionResponse.FromString
        )
        self._call = run(iter(self._requests.get, None), metadata=metadata)
        spawn("stream", lambda: self._receive(self._call))

    def send(self, request: LockSessionRequest) -> None:
        self._requests.put(request)

    def close(self) -> None:
        self._call.cancel()
        self._requests.put(None)
