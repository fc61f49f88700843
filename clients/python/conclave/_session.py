"""The client side of conclave.v1.Session."""

import itertools
import logging
import threading
import time
from collections import deque
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Self

import grpc

from . import _etcd_pb2 as etcd
from ._client import ATTEMPT_TIMEOUT_S, Client, ConclaveError, LostError
from .v1.lock_pb2 import ReleaseRequest
from .v1.session_pb2 import Beat, HoldRequest, HoldResponse, Open

CHECK_INTERVAL_S = 0.5
_MAX_RETIRED = 64
_RETIRED_FOR_S = 15 * 60
log = logging.getLogger("conclave")


class _Stream:
    """A Hold stream with at most one request in flight."""

    def __init__(self, client: Client, channel: grpc.Channel) -> None:
        self.channel = channel
        self._requests: SimpleQueue[HoldRequest | None] = SimpleQueue()
        self._responses: SimpleQueue[HoldResponse | grpc.RpcError] = SimpleQueue()
        hold = channel.stream_stream(
            "/conclave.v1.Session/Hold", HoldRequest.SerializeToString, HoldResponse.FromString
        )
        self._call = hold(iter(self._requests.get, None), metadata=client._metadata(channel))
        threading.Thread(target=self._receive, name="conclave-stream", daemon=True).start()

    def _receive(self) -> None:
        try:
            for response in self._call:
                self._responses.put(response)
        except grpc.RpcError as error:
            self._responses.put(error)

    def exchange(self, request: HoldRequest, timeout: float) -> HoldResponse:
        self._requests.put(request)
        try:
            response = self._responses.get(timeout=timeout)
        except Empty:
            raise TimeoutError from None
        if isinstance(response, grpc.RpcError):
            raise response
        return response

    def close(self) -> None:
        self._requests.put(None)
        self._call.cancel()


class Session:
    """A lease that a background thread keeps alive. `id` is its lease ID.

    It ends `ttl` seconds after this process falls silent, or `grace` seconds (by default half of `ttl`) after its
    connection closes. `grace` is also the longest outage during which a lock stays protected.
    """

    def __init__(self, client: Client, *, ttl: float = 10.0, grace: float | None = None) -> None:
        self._ttl, self._grace = ttl, ttl / 2 if grace is None else grace
        if not (1 <= ttl <= 86400 and 0.1 <= self._grace <= ttl):
            raise ValueError("ttl must be 1 to 86400 seconds, and grace 0.1 seconds to ttl")
        self.id = 0
        self._client = client
        self._ended = threading.Event()
        self._safe_until = self._heard = 0.0
        self._streams, self._places = itertools.count(1), itertools.count(1)
        self._held: set[tuple[bytes, int]] = set()
        self._retired: deque[tuple[bytes, float]] = deque(maxlen=_MAX_RETIRED)
        self._stream = client._retry(self._open)
        for task in self._keep, self._check_keys:
            threading.Thread(target=task, name="conclave-session", daemon=True).start()

    @property
    def ended(self) -> bool:
        """Whether the session is closed or lost for good."""
        return self._ended.is_set()

    @property
    def protected(self) -> bool:
        """Whether the session cannot have expired. It can become true again after a short outage."""
        return not self.ended and time.monotonic() < self._safe_until

    def close(self) -> None:
        """End the session and release its locks. If no member responds, it expires instead."""
        self._ended.set()
        with suppress(ConclaveError):
            self._client._call("/etcdserverpb.Lease/LeaseRevoke", etcd.LeaseRevokeRequest(id=self.id))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _open(self, channel: grpc.Channel) -> _Stream:
        if self.ended:
            raise LostError("the session was closed")
        request = Open(
            session=self.id,
            stream=next(self._streams),
            ttl_ms=round(self._ttl * 1000),
            grace_ms=round(self._grace * 1000),
        )
        stream = _Stream(self._client, channel)
        try:
            self._exchange(stream, HoldRequest(open=request))
        except BaseException:
            stream.close()
            raise
        return stream

    def _exchange(self, stream: _Stream, request: HoldRequest) -> None:
        sent = time.monotonic()
        response = stream.exchange(request, min(self._grace / 4, ATTEMPT_TIMEOUT_S) if self.id else ATTEMPT_TIMEOUT_S)
        if response.ended:
            raise LostError("the session expired or was revoked")
        self.id, self._heard = response.session, sent
        self._safe_until = max(self._safe_until, sent + response.safe_ms / 1000)

    def _keep(self) -> None:
        beats = itertools.count(1)
        try:
            while not self._ended.wait(min(self._grace / 4, 1.0)):
                stream = self._stream
                try:
                    self._exchange(stream, HoldRequest(beat=Beat(number=next(beats))))
                except (TimeoutError, grpc.RpcError):
                    self._client._leave(stream.channel)
                    # Closing the old stream first would start the grace period.
                    self._stream = self._client._retry(self._open, self._heard + self._ttl - time.monotonic())
                    stream.close()
        except (ConclaveError, ValueError) as error:  # grpc raises ValueError once the client is closed.
            if not self.ended:
                log.warning("session %x was lost: %s", self.id, error)
        finally:
            self._ended.set()
            self._stream.close()

    def _release(self, key: bytes) -> None:
        # No token is needed, because a key is never used for a second acquisition.
        self._client._call("/conclave.v1.Lock/Release", ReleaseRequest(key=key))

    def _retire(self, key: bytes) -> None:
        """Keep deleting a key whose release failed, or that a delayed attempt may create again."""
        self._retired.append((key, time.monotonic() + _RETIRED_FOR_S))

    def _check_keys(self) -> None:
        while not self._ended.wait(CHECK_INTERVAL_S):
            for key, token in self._held.copy():
                with suppress(ConclaveError, ValueError):
                    if self._client._create_revision(key) != token:
                        self._held.discard((key, token))
            for key, until in self._retired.copy():
                with suppress(ConclaveError, ValueError):
                    if not self.ended and time.monotonic() < until and self._client._create_revision(key):
                        self._release(key)
