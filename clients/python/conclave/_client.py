"""Connections, login and retries."""

import time
from collections.abc import Callable, Sequence
from typing import Self, TypeVar

import grpc
from google.protobuf.message import Message

from . import _etcd_pb2 as etcd
from .v1.watch_pb2 import KeyValue

T = TypeVar("T")
ATTEMPT_TIMEOUT_S = 2.0
RETRY_PAUSE_S = 0.1
_CHANNEL_OPTIONS = [
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.enable_http_proxy", 0),
]
_STALE_TOKEN = ("invalid auth token", "revision of auth store is old", "user name is empty")
_TRANSIENT = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)


class ConclaveError(Exception):
    """A request failed."""


class UnavailableError(ConclaveError):
    """No member responded in time."""


class LostError(ConclaveError):
    """The session has ended, or a waiter's key was deleted."""


class HeldError(ConclaveError):
    """The lock was not granted within the timeout."""


def _connect(endpoint: str, tls: grpc.ChannelCredentials | None) -> grpc.Channel:
    scheme, _, address = endpoint.strip().rstrip("/").rpartition("://")
    if scheme not in ("", "http", "https") or not address.rpartition(":")[2].isdigit():
        raise ValueError(f"endpoint {endpoint!r} must be HOST:PORT, http://HOST:PORT or https://HOST:PORT")
    if scheme == "http" and tls is not None:
        raise ValueError(f"endpoint {endpoint!r} is not encrypted, but TLS credentials were given")
    if scheme == "https" or tls is not None:
        return grpc.secure_channel(address, tls or grpc.ssl_channel_credentials(), _CHANNEL_OPTIONS)
    return grpc.insecure_channel(address, _CHANNEL_OPTIONS)


class Client:
    """A cluster, reached through one member at a time. Threads may share it.

    `endpoints` is a list or a comma-separated string. `timeout` limits each call in seconds, including its retries.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        tls: grpc.ChannelCredentials | None = None,
        user: str = "",
        password: str = "",
        timeout: float = 10.0,
    ) -> None:
        if not endpoints:
            raise ValueError("no endpoint was given")
        listed = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        self._channels = [_connect(endpoint, tls) for endpoint in listed]
        self._current = self._channels[0]
        self._login = etcd.AuthenticateRequest(name=user, password=password)
        self._token: str | None = None
        self._timeout = timeout

    def close(self) -> None:
        """Close the connections. Close sessions and registrations first."""
        for channel in self._channels:
            channel.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _metadata(self, channel: grpc.Channel) -> tuple[tuple[str, str], ...]:
        token = self._token
        if self._login.name and token is None:
            try:
                response = unary(channel, "/etcdserverpb.Auth/Authenticate")(
                    self._login.SerializeToString(), timeout=ATTEMPT_TIMEOUT_S
                )
                token = etcd.AuthenticateResponse.FromString(response).token
            except grpc.RpcError as error:
                if error.details() != "etcdserver: authentication is not enabled":
                    raise
                token = ""
            self._token = token
        return (("hasleader", "true"), ("token", token)) if token else (("hasleader", "true"),)

    def _leave(self, channel: grpc.Channel) -> None:
        if self._current is channel:
            self._current = self._channels[(self._channels.index(channel) + 1) % len(self._channels)]

    def _retry(self, attempt: Callable[[grpc.Channel], T], timeout: float | None = None) -> T:
        """Repeat an idempotent attempt at one member after another."""
        deadline = time.monotonic() + (self._timeout if timeout is None else timeout)
        pause = RETRY_PAUSE_S / 4
        while True:
            channel = self._current
            try:
                return attempt(channel)
            except TimeoutError:
                reason = "no response"
                self._leave(channel)
            except grpc.RpcError as error:
                reason = error.details() or error.code().name
                if self._login.name and reason.endswith(_STALE_TOKEN):
                    self._token = None
                elif error.code() in _TRANSIENT or reason.endswith(("too many requests", "not supported for learner")):
                    self._leave(channel)
                else:
                    kinds = {grpc.StatusCode.NOT_FOUND: LostError, grpc.StatusCode.FAILED_PRECONDITION: HeldError}
                    raise kinds.get(error.code(), ConclaveError)(reason) from error
            if time.monotonic() >= deadline:
                raise UnavailableError(f"no member responded in time: {reason}")
            time.sleep(pause)
            pause = min(pause * 1.5, 0.5)

    def _call(self, path: str, request: Message) -> bytes:
        body = request.SerializeToString()
        return self._retry(
            lambda channel: unary(channel, path)(body, timeout=ATTEMPT_TIMEOUT_S, metadata=self._metadata(channel))
        )

    def _range(self, request: etcd.RangeRequest) -> Sequence[KeyValue]:
        return etcd.RangeResponse.FromString(self._call("/etcdserverpb.KV/Range", request)).kvs

    def _children(self, name: str, limit: int = 0) -> Sequence[KeyValue]:
        """Return the keys under `name/`, oldest first."""
        ascending, by_creation = 1, 2
        first, end = f"{name}/".encode(), f"{name}0".encode()
        return self._range(
            etcd.RangeRequest(key=first, range_end=end, limit=limit, sort_order=ascending, sort_target=by_creation)
        )

    def _create_revision(self, key: bytes) -> int:
        """Return 0 for a missing key."""
        return next((kv.create_revision for kv in self._range(etcd.RangeRequest(key=key))), 0)


def unary(channel: grpc.Channel, path: str) -> "grpc.UnaryUnaryMultiCallable[bytes, bytes]":
    return channel.unary_unary(path)
