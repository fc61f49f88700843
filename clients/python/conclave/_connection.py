"""An endpoint, the addresses of its name, and a connection to one of them."""

import socket
from collections.abc import Iterator

import grpc
from google.protobuf.message import Message

from . import _clock
from . import _etcd_pb2 as etcd
from ._backlog import LARGE_BYTES, Backlog
from ._errors import is_transient, reason_of
from ._gevent import native_grpc
from ._heartbeats import HeartbeatGroup
from ._threads import Job, Signal, new_lock, spawn, unpatched

Metadata = tuple[tuple[str, str | bytes], ...]
RETRY_PAUSE_S = 0.1
ATTEMPT_TIMEOUT_S = 2.0
MAX_ATTEMPT_TIMEOUT_S = 32.0
REQUIRE_LEADER: Metadata = (("hasleader", "true"),)
_LOOKUP_WAIT_S = 0.1
# An encoded grpc.health.v1.HealthCheckResponse.
_NOT_SERVING = b"\x08\x02"
_CHANNEL_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", 512 << 20),
    # Otherwise a new channel shares the silent connection that it replaces.
    ("grpc.use_local_subchannel_pool", 1),
    # Ends a slow call whose member has fallen silent. By default, members accept a ping every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    # A ping waits behind a large message. Any arriving byte satisfies the first limit, but not the second.
    ("grpc.keepalive_timeout_ms", 30_000),
    ("grpc.http2.ping_timeout_ms", 600_000),
    ("grpc.http2.max_pings_without_data", 0),
]


class NotServingError(ConnectionError):
    """The member responds, but cannot serve now, for example during an election."""


class Endpoint:
    """One of the endpoints that a client was given."""

    def __init__(self, text: str, *, has_tls: bool) -> None:
        scheme, _, self.authority = text.strip().rstrip("/").rpartition("://")
        self._host, _, self._port = self.authority.rpartition(":")
        if scheme not in ("", "http", "https") or not self._port.isdigit():
            raise ValueError(f"endpoint {text!r} must be HOST:PORT, http://HOST:PORT or https://HOST:PORT")
        if scheme == "http" and has_tls:
            raise ValueError(f"endpoint {text!r} is not encrypted, but TLS credentials were given")

        self.is_encrypted = scheme == "https" or has_tls
        self._is_address = ":" in self._host or self._host.replace(".", "").isdigit()
        self._addresses: list[str] = []
        self._failure = "no name server has responded"
        self._looking_up = new_lock()

    def addresses(self) -> list[str]:
        """Return the endpoint's addresses. A slow lookup continues in the background, and the last result is used."""
        if self._is_address:
            return [self.authority]
        if self._looking_up.acquire(blocking=False):
            Job("lookup", self._look_up).done.wait(_LOOKUP_WAIT_S)
        if not self._addresses:
            raise ConnectionError(f"cannot look up {self._host!r}: {self._failure}")
        return self._addresses

    def prefetch(self) -> None:
        """Start the first lookup, so that no failover waits for a name server."""
        if not self._is_address and not self._addresses and self._looking_up.acquire(blocking=False):
            spawn("lookup", self._look_up)

    def _look_up(self) -> None:
        try:
            resolve = unpatched("socket", "getaddrinfo")
            hosts = [str(found[4][0]) for found in resolve(self._host, None, type=socket.SOCK_STREAM)]
            addresses = [f"[{host}]:{self._port}" if ":" in host else f"{host}:{self._port}" for host in hosts]
            # Name servers rotate their answers. A fixed order gives each address its turn.
            if set(addresses) != set(self._addresses):
                self._addresses = addresses
        except (OSError, UnicodeError) as error:
            self._failure = str(error)
        finally:
            self._looking_up.release()


def probe_failure(probe: grpc.Future[bytes]) -> ConnectionError | None:
    """Wait for a probe. It passes if its member responds and has a leader."""
    if not isinstance(error := probe.exception(), grpc.RpcError):
        return NotServingError("the member is not serving") if probe.result() == _NOT_SERVING else None
    if not is_transient(error):
        return None  # A rejection counts as a response.
    reason = reason_of(error)
    return NotServingError(reason) if reason.startswith("etcdserver:") else ConnectionError(reason)


class Connection:
    """A channel to one address. The member's certificate must have the name in `authority`."""

    def __init__(self, address: str, authority: str, tls: grpc.ChannelCredentials | None) -> None:
        # The latest login, which yields a token.
        self.login: Job[str] | None = None
        self.heartbeats = HeartbeatGroup()
        self.writes = Backlog()
        # A cautious estimate of the bytes that this connection can send in a second.
        self.upload_rate: float = LARGE_BYTES
        # The probe that was sent when `writes` last became large. A later one would wait behind them.
        self.probe_ahead: grpc.Future[bytes] | None = None
        # Set when the client gives up on it.
        self.failed = Signal()
        # When each member last responded on it, by ID.
        self.heard_at: dict[int, float] = {}
        # When the latest probe for overdue calls was sent, and whether it has passed.
        self.shared_probe: tuple[float, Job[bool]] | None = None

        options = [*_CHANNEL_OPTIONS, ("grpc.default_authority", authority)]
        with native_grpc():
            if tls:
                self.channel = grpc.secure_channel(address, tls, options)
            else:
                self.channel = grpc.insecure_channel(address, options)

    def close(self) -> None:
        with native_grpc():
            self.channel.close()

    def start(self, path: str, request: bytes, metadata: Metadata, timeout: float) -> grpc.Future[bytes]:
        with native_grpc():
            method: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self.channel.unary_unary(path)
            return method.future(request, timeout=timeout, metadata=metadata)

    def stream[Response: Message](
        self, path: str, requests: Iterator[Message], response: type[Response], metadata: Metadata
    ) -> grpc._CallIterator[Response]:
        start: grpc.StreamStreamMultiCallable[Message, Response]
        start = self.channel.stream_stream(path, lambda request: request.SerializeToString(), response.FromString)
        with native_grpc():
            return start(requests, metadata=metadata)

    def record_response(self, encoded: bytes) -> None:
        self.heard_at[etcd.AnyResponse.FromString(encoded).header.member_id] = _clock.now()

    def start_probe(self, timeout: float) -> grpc.Future[bytes]:
        return self.start("/grpc.health.v1.Health/Check", b"", REQUIRE_LEADER, timeout)

    def probe(self, timeout: float) -> None:
        """Raise ConnectionError unless one probe passes."""
        try:
            failure = probe_failure(self.start_probe(timeout))
        except ValueError as error:  # gRPC's error for a closed channel.
            raise ConnectionError(error) from None
        if failure:
            raise failure
