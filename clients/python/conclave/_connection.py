"""An endpoint, the addresses of its name, and a connection to one of them."""

import socket
import threading
from concurrent.futures import Future

import grpc
from google.protobuf.message import Message

from ._errors import is_transient, reason_of
from ._heartbeats import HeartbeatGroup
from ._threads import spawn

Metadata = tuple[tuple[str, str], ...]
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
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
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
        self._looking_up = threading.Lock()

    def addresses(self) -> list[str]:
        """Return the endpoint's addresses. A slow lookup continues in the background, and the last result is used."""
        if self._is_address:
            return [self.authority]
        if self._looking_up.acquire(blocking=False):
            spawn("lookup", self._look_up).join(_LOOKUP_WAIT_S)
        if not self._addresses:
            raise ConnectionError(f"cannot look up {self._host!r}: {self._failure}")
        return self._addresses

    def prefetch(self) -> None:
        """Start the first lookup, so that no failover waits for a name server."""
        if not self._is_address and not self._addresses and self._looking_up.acquire(blocking=False):
            spawn("lookup", self._look_up)

    def _look_up(self) -> None:
        try:
            hosts = [str(found[4][0]) for found in socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)]
            addresses = [f"[{host}]:{self._port}" if ":" in host else f"{host}:{self._port}" for host in hosts]
            # Name servers rotate their answers. A fixed order gives each address its turn.
            if set(addresses) != set(self._addresses):
                self._addresses = addresses
        except (OSError, UnicodeError) as error:
            self._failure = str(error)
        finally:
            self._looking_up.release()


class Connection:
    """A channel to one address. The member's certificate must have the name in `authority`."""

    def __init__(self, address: str, authority: str, tls: grpc.ChannelCredentials | None) -> None:
        # The latest login, which yields a token.
        self.login: Future[str] | None = None
        self.heartbeats = HeartbeatGroup()
        options = [*_CHANNEL_OPTIONS, ("grpc.default_authority", authority)]
        self.channel = grpc.secure_channel(address, tls, options) if tls else grpc.insecure_channel(address, options)

    def unary(self, path: str) -> "grpc.UnaryUnaryMultiCallable[bytes, bytes]":
        return self.channel.unary_unary(path)

    def call(self, path: str, request: Message, metadata: Metadata = (), timeout: float = ATTEMPT_TIMEOUT_S) -> bytes:
        return self.unary(path)(request.SerializeToString(), timeout=timeout, metadata=metadata)

    def probe(self, timeout: float) -> None:
        """Raise ConnectionError unless the member responds and has a leader. A rejection counts as a response."""
        try:
            response = self.unary("/grpc.health.v1.Health/Check")(b"", timeout=timeout, metadata=REQUIRE_LEADER)
        except grpc.RpcError as error:
            if is_transient(error):
                reason = reason_of(error)
                raise (NotServingError if reason.startswith("etcdserver:") else ConnectionError)(reason) from None
        except ValueError as error:  # gRPC's error for a closed channel.
            raise ConnectionError(error) from None
        else:
            if response == _NOT_SERVING:
                raise NotServingError("the member is not serving")
