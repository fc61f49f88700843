"""Fenced locks and elections."""

import math
import time
from contextlib import suppress
from typing import Self

import grpc

from ._client import RETRY_PAUSE_S, Client, ConclaveError, HeldError, LostError, unary
from ._session import Session
from .v1.lock_pb2 import AcquireRequest, AcquireResponse


class Lock:
    """A fair mutex, or with a `value` a candidacy in an election. Use one object per thread.

    While it is held, `token` is its fencing token and `key` represents it in the store.
    """

    def __init__(self, session: Session, name: str, *, value: bytes = b"") -> None:
        self.key, self.token = b"", 0
        self._session, self._name, self._value = session, name, value
        self._attempts = 0

    @property
    def protected(self) -> bool:
        """Whether the lock is held. Expiry is reported in advance, and a forced release within about a second."""
        return self._session.protected and (self.key, self.token) in self._session._held

    def acquire(self, timeout: float = math.inf) -> Self:
        """Wait for the lock. Raise HeldError after `timeout` seconds (0: do not queue), or LostError."""
        if self.token:
            raise RuntimeError(f"lock {self._name!r} is already acquired")
        session = self._session
        request = AcquireRequest(
            name=self._name.encode(),
            session=session.id,
            place=next(session._places),
            value=self._value,
            now=timeout == 0,
        )
        self.key, self._attempts = f"{self._name}/{session.id:x}/{request.place:x}".encode(), 0
        deadline = time.monotonic() + (timeout or math.inf)
        try:
            token = session._client._retry(lambda channel: self._attempt(channel, request, deadline), math.inf)
            # Just after an outage, the grant can arrive before the next heartbeat.
            while not session.protected:
                self._check_waiting(deadline)
                time.sleep(RETRY_PAUSE_S)
        except BaseException as error:
            if not (isinstance(error, HeldError) and request.now and self._attempts == 1):
                session._retire(self.key)
            raise
        self.token = token
        session._held.add((self.key, token))
        return self

    def release(self) -> None:
        """Release the lock. If no member responds, the session keeps trying in the background."""
        if not self.token:
            raise RuntimeError(f"lock {self._name!r} is not acquired")
        self._session._held.discard((self.key, self.token))
        self.token, is_gone = 0, False
        try:
            with suppress(ConclaveError):
                self._session._release(self.key)
                is_gone = self._attempts == 1
        finally:
            if not is_gone:
                self._session._retire(self.key)

    def __enter__(self) -> Self:
        return self if self.token else self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def _check_waiting(self, deadline: float) -> None:
        if self._session.ended:
            raise LostError(f"the session ended while waiting for lock {self._name!r}")
        if time.monotonic() >= deadline:
            raise HeldError(f"timed out waiting for lock {self._name!r}")

    def _attempt(self, channel: grpc.Channel, request: AcquireRequest, deadline: float) -> int:
        self._check_waiting(deadline)
        self._attempts += 1
        client = self._session._client
        call = unary(channel, "/conclave.v1.Lock/Acquire").future(
            request.SerializeToString(), metadata=client._metadata(channel)
        )
        try:
            while client._current is channel:
                with suppress(grpc.FutureTimeoutError):
                    return AcquireResponse.FromString(call.result(min(1.0, deadline - time.monotonic()))).token
                self._check_waiting(deadline)
                if self._session._stream.channel is not channel:
                    # No heartbeat goes to this member. A read moves the client on if it hangs.
                    with suppress(ConclaveError):
                        client._create_revision(self.key)
            raise TimeoutError
        finally:
            call.cancel()


def leader(client: Client, election: str) -> bytes | None:
    """Return the value of an election's leader, or None if there is no leader."""
    return next((kv.value for kv in client._children(election, limit=1)), None)
