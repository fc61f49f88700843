"""Connections, login and retries."""

import importlib
import os
import sys
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Sequence
from functools import cache
from typing import Self, TypeVar

import grpc
from google.protobuf.message import Message

from . import _etcd_pb2 as etcd
from ._errors import (
    ClosedError,
    CompactedError,
    ForkedError,
    UnavailableError,
    is_stale_token,
    is_transient,
    reason_of,
    rejection,
)
from .v1.watch_pb2 import KeyValue

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]
ATTEMPT_TIMEOUT_S = 2.0
RETRY_PAUSE_S = 0.1
_MAX_ATTEMPT_TIMEOUT_S = 32.0
_PAGE_KEYS = 250
_MAX_LISTINGS = 5
_CHANNEL_OPTIONS = [
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", 512 << 20),
    # Otherwise a new channel shares the silent connection that it replaces.
    ("grpc.use_local_subchannel_pool", 1),
    # Watches have no heartbeats. By default, members accept a ping every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
]


class Connection:
    """A channel to one endpoint."""

    def __init__(self, endpoint: str, tls: grpc.ChannelCredentials | None) -> None:
        scheme, _, address = endpoint.strip().rstrip("/").rpartition("://")
        if scheme not in ("", "http", "https") or not address.rpartition(":")[2].isdigit():
            raise ValueError(f"endpoint {endpoint!r} must be HOST:PORT, http://HOST:PORT or https://HOST:PORT")
        if scheme == "http" and tls is not None:
            raise ValueError(f"endpoint {endpoint!r} is not encrypted, but TLS credentials were given")

        self.endpoint = endpoint
        self.has_responded = False
        if scheme == "https" or tls is not None:
            self.channel = grpc.secure_channel(address, tls or grpc.ssl_channel_credentials(), _CHANNEL_OPTIONS)
        else:
            self.channel = grpc.insecure_channel(address, _CHANNEL_OPTIONS)

    def unary(self, path: str) -> "grpc.UnaryUnaryMultiCallable[bytes, bytes]":
        return self.channel.unary_unary(path)

    def call(self, path: str, request: Message, metadata: Metadata = (), timeout: float = ATTEMPT_TIMEOUT_S) -> bytes:
        return self.unary(path)(request.SerializeToString(), timeout=timeout, metadata=metadata)


@cache
def _cooperate_with_gevent() -> None:
    """Without this, a waiting gRPC call blocks every greenlet."""
    importlib.import_module("grpc.experimental.gevent").init_gevent()


def as_bytes(text: str | bytes) -> bytes:
    if not isinstance(text, str | bytes):
        raise TypeError(f"expected str or bytes, not {type(text).__name__}")
    return text.encode() if isinstance(text, str) else text


class Client:
    """A cluster, reached through one member at a time. Threads and tasks may share it; processes may not.

    `endpoints` is a list or a comma-separated string. `timeout` limits each call in seconds, including its retries,
    but an attempt always gets 2 s. `namespace` is a prefix for all keys and names.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        tls: grpc.ChannelCredentials | None = None,
        user: str = "",
        password: str = "",
        timeout: float = 10.0,
        namespace: str = "",
    ) -> None:
        if not endpoints:
            raise ValueError("no endpoint was given")
        if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
            _cooperate_with_gevent()

        listed = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        self._tls = tls
        self._login = etcd.AuthenticateRequest(name=user, password=password)
        # None until the client has logged in, and empty if authentication is disabled.
        self._token: str | None = None
        self._timeout = min(timeout, threading.TIMEOUT_MAX)
        self._namespace = as_bytes(namespace)
        self._pid = os.getpid()
        self._mutex = threading.RLock()
        self._is_closed = False
        # The first is in use.
        self._connections = [Connection(endpoint, tls) for endpoint in listed]
        # gRPC closes each of these when its last call has ended.
        self._replaced: weakref.WeakSet[Connection] = weakref.WeakSet()

    def close(self) -> None:
        """Close the connections. Close sessions and registrations first."""
        if self._is_inherited:
            return
        with self._mutex:
            self._is_closed = True
        for connection in *self._connections, *self._replaced:
            connection.channel.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _is_inherited(self) -> bool:
        """Whether this process is a fork of the one that created the client."""
        return os.getpid() != self._pid

    def _check_process(self) -> None:
        if self._is_inherited:
            raise ForkedError(f"this client belongs to process {self._pid}; create a Client and Session after the fork")

    def _key(self, key: str | bytes) -> bytes:
        if not key:
            raise ValueError("a key or name must not be empty")
        return self._namespace + as_bytes(key)

    def _children(self, name: str) -> tuple[bytes, bytes]:
        """Return the range of the keys under `name/`."""
        return self._key(f"{name}/"), self._key(f"{name}0")

    def _metadata(self, connection: Connection, login_timeout: float = ATTEMPT_TIMEOUT_S) -> Metadata:
        token = self._token
        if self._login.name and token is None:
            try:
                response = connection.call("/etcdserverpb.Auth/Authenticate", self._login, timeout=login_timeout)
                token = etcd.AuthenticateResponse.FromString(response).token
            except grpc.RpcError as error:
                if error.details() != "etcdserver: authentication is not enabled":
                    raise
                token = ""
            self._token = token
        return (("hasleader", "true"), ("token", token)) if token else (("hasleader", "true"),)

    def _leave(self, connection: Connection, *, is_silent: bool) -> None:
        """Move a failed connection to the end of the list, so that the next attempt uses another endpoint.

        A connection that timed out (`is_silent`) is also replaced. Its endpoint may be a load balancer, through which
        only a new connection can reach another member.
        """
        with self._mutex:
            if self._is_closed or connection not in self._connections:
                return
            others = [other for other in self._connections if other is not connection]
            # Keep a connection that has never responded, because it may only be slow to open.
            if is_silent and connection.has_responded:
                self._replaced.add(connection)
                connection = Connection(connection.endpoint, self._tls)
            self._connections = [*others, connection]

    def _retry(self, attempt: Callable[[Connection, float], T], timeout: float | None = None) -> T:
        """Repeat an idempotent attempt at one member after another.

        The attempt gets a connection and a time limit for its calls. The limit is short at first, to leave a silent
        member quickly. It doubles whenever a call exceeds it, because the call may only be slow.
        """
        self._check_process()
        deadline = time.monotonic() + (self._timeout if timeout is None else timeout)
        pause = RETRY_PAUSE_S / 4
        limit = ATTEMPT_TIMEOUT_S
        while not self._is_closed:
            connection = self._connections[0]
            time_left = max(deadline - time.monotonic(), ATTEMPT_TIMEOUT_S)
            try:
                result = attempt(connection, min(limit, time_left))
                connection.has_responded = True
                return result
            except (TimeoutError, ConnectionError) as error:
                reason = str(error)
                self._leave(connection, is_silent=isinstance(error, TimeoutError))
            except grpc.RpcError as error:
                reason = reason_of(error)
                if self._login.name and is_stale_token(error):
                    self._token = None
                elif error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
                    self._leave(connection, is_silent=True)
                    limit = min(2 * limit, _MAX_ATTEMPT_TIMEOUT_S)
                elif is_transient(error):
                    self._leave(connection, is_silent=False)
                else:
                    raise rejection(error) from error
            except ValueError:  # gRPC's error for a closed channel.
                if not self._is_closed:
                    raise
                break

            if time.monotonic() >= deadline:
                raise UnavailableError(f"no member responded in time: {reason}")
            time.sleep(pause)
            pause = min(pause * 1.5, 0.5)
        raise ClosedError("the client is closed")

    def _call(self, path: str, request: Message, headers: Metadata = ()) -> bytes:
        def attempt(connection: Connection, limit: float) -> bytes:
            return connection.call(path, request, self._metadata(connection, limit) + headers, limit)

        return self._retry(attempt)

    def _transact(self, request: etcd.TxnRequest) -> bool:
        """Apply a transaction once, however often it is sent. Return whether its conditions held."""
        response = self._call("/etcdserverpb.KV/Txn", request, (("conclave-idempotency-key", uuid.uuid4().hex),))
        return etcd.TxnResponse.FromString(response).succeeded

    def _range(self, request: etcd.RangeRequest) -> etcd.RangeResponse:
        return etcd.RangeResponse.FromString(self._call("/etcdserverpb.KV/Range", request))

    def _list(self, first: bytes, end: bytes) -> tuple[list[KeyValue], int]:
        """Read a range in pages. Return its keys and the revision of all pages."""
        for _ in range(_MAX_LISTINGS):
            request = etcd.RangeRequest(key=first, range_end=end, limit=_PAGE_KEYS)
            page = self._range(request)
            found = list(page.kvs)
            request.revision = page.header.revision
            try:
                while page.more:
                    request.key = found[-1].key + b"\0"
                    page = self._range(request)
                    found += page.kvs
            except CompactedError:
                continue
            return found, request.revision
        raise UnavailableError(f"compactions interrupted {_MAX_LISTINGS} attempts to list {first!r}")


def get(client: Client, key: str | bytes) -> bytes | None:
    """Return the value of a key, or None if it does not exist."""
    return next((kv.value for kv in client._range(etcd.RangeRequest(key=client._key(key))).kvs), None)
