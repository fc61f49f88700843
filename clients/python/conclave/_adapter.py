"""Stands in for LockSession/Run on members of version 0.1.0.

The session sends an `Adapter` the same requests as a real stream, and gets the same responses. The adapter turns them
into the older calls Session/Hold, Lock/Acquire and Lock/Release.

Each Acquire call creates the key `NAME/SESSION/PLACE`. The *place* is a number that is unique within the session. A
call that was abandoned may still arrive, and create a *stray key*, which belongs to no acquisition but blocks the lock.
Once a second, an *audit* lists the session's keys, deletes the stray ones, and reports held keys that are gone.
"""

import itertools
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue

import grpc

from . import _clock
from . import _etcd_pb2 as etcd
from ._connection import Connection, Metadata
from ._errors import is_stale_token, is_transient, reason_of
from ._stream import Handler, Stream
from ._threads import new_queue, spawn
from .v1.lock_pb2 import AcquireRequest, AcquireResponse, ReleaseRequest
from .v1.lock_session_pb2 import AcquireLock, LockEvent, LockSessionRequest, LockSessionResponse, StartSession
from .v1.session_pb2 import HoldRequest, HoldResponse

_AUDIT_INTERVAL_S = 1.0
# The lower bits of a place count within a stream, and the others are the stream's number.
_PLACE_BITS = 32
_FINAL_STATES = {grpc.StatusCode.FAILED_PRECONDITION: LockEvent.BUSY, grpc.StatusCode.NOT_FOUND: LockEvent.LOST}


class Adapter(Stream):
    """Heartbeats go straight to a Hold stream. One thread does all other work, in order."""

    def __init__(self, connection: Connection, handle: Handler, metadata: Metadata, *, has_locked: bool) -> None:
        super().__init__(connection, handle)
        self._metadata = metadata
        self._has_locked = has_locked
        self._is_closed = False
        self._start = StartSession()
        self._resumed: list[AcquireLock] = []
        self._places = itertools.count(1)
        self._strays_deleted = 0
        # By acquisition ID: the key of each holder and waiter, and the Acquire call of each waiter.
        self._keys: dict[int, bytes] = {}
        self._waiting: dict[int, grpc.Future[bytes]] = {}
        self._tasks: SimpleQueue[Callable[[], None]] = new_queue()
        self._requests: SimpleQueue[HoldRequest | None] = new_queue()

        requests = iter(self._requests.get, None)
        self._call = connection.stream("/conclave.v1.Session/Hold", requests, HoldResponse, metadata)
        spawn("stream", lambda: self._receive(map(self._wrap, self._call)))
        spawn("adapter", self._work)

    def send(self, request: LockSessionRequest) -> None:
        self._record_sending(request)
        if request.HasField("beat"):
            self._requests.put(HoldRequest(beat=request.beat))
        else:
            self._tasks.put(partial(self._serve, request))

    def close(self) -> None:
        self._is_closed = True
        self._tasks.put(lambda: None)  # Wakes the thread, so that it ends.
        self._call.cancel()
        self._requests.put(None)

    def _wrap(self, status: HoldResponse) -> LockSessionResponse:
        # A new session learns its ID from the first response.
        self._start.open.session = status.session
        return LockSessionResponse(status=status)

    def _work(self) -> None:
        """Run tasks and periodic audits until the adapter is closed. An error fails the stream."""
        try:
            while not self._is_closed:
                due = _clock.now() + _AUDIT_INTERVAL_S
                with suppress(Empty):
                    while not self._is_closed and (left := due - _clock.now()) > 0:
                        self._tasks.get(timeout=left)()
                if not self._is_closed and len(self._resumed) == self._start.resumed:
                    self._audit()
        except grpc.RpcError as error:
            self._deliver(error)
        except ValueError as error:  # gRPC's error for a closed channel.
            self._deliver(ConnectionError(error))
        finally:
            for call in self._waiting.values():
                call.cancel()

    def _serve(self, request: LockSessionRequest) -> None:
        """Handle any request but a heartbeat.

        A stream begins with `start`, followed by `start.resumed` acquisitions that continue from an earlier stream.
        All of them are collected before the first audit, which would otherwise delete their keys as stray.
        """
        if request.HasField("release"):
            return self._release(request.release.id)
        if request.HasField("start"):
            self._start = request.start
        elif len(self._resumed) < self._start.resumed:
            self._resumed.append(request.acquire)
        else:
            return self._acquire(request.acquire)
        if len(self._resumed) == self._start.resumed:
            self._open()

    def _open(self) -> None:
        self._keys = {entry.id: entry.last.key for entry in self._resumed if entry.last.state == LockEvent.HELD}
        self._audit()
        self._requests.put(HoldRequest(open=self._start.open))
        for entry in self._resumed:
            if entry.last.state != LockEvent.HELD:
                self._acquire(entry)

    def _acquire(self, entry: AcquireLock) -> None:
        session = self._start.open.session
        place = self._start.open.stream << _PLACE_BITS | next(self._places)
        request = AcquireRequest(name=entry.name, session=session, place=place, value=entry.value, now=entry.no_wait)
        acquire = self.connection.unary("/conclave.v1.Lock/Acquire")
        call = acquire.future(request.SerializeToString(), metadata=self._metadata)

        self._has_locked = True
        self._keys[entry.id] = b"%s/%x/%x" % (entry.name, session, place)
        self._waiting[entry.id] = call
        finish = partial(self._finish, entry, self._strays_deleted)
        call.add_done_callback(lambda _: self._tasks.put(finish))

    def _finish(self, entry: AcquireLock, strays_before: int) -> None:
        """Report the outcome of an Acquire call. `strays_before` is the value of `_strays_deleted` when it began."""
        lock_id = entry.id
        if (call := self._waiting.pop(lock_id, None)) is None:
            return  # The acquisition was released during the call.
        try:
            granted = AcquireResponse.FromString(call.result())
            self._report(LockEvent(id=lock_id, state=LockEvent.HELD, key=granted.key, token=granted.token))
        except grpc.RpcError as error:
            if is_stale_token(error) or (is_transient(error) and error.code() != grpc.StatusCode.RESOURCE_EXHAUSTED):
                raise
            del self._keys[lock_id]
            state = _FINAL_STATES.get(error.code(), LockEvent.REJECTED)
            if state == LockEvent.BUSY:
                # The lock may have been blocked only by a stray key. Try again if any such key was deleted since the
                # call began, whether by this audit or by a periodic one that ran first.
                self._audit()
                if self._strays_deleted > strays_before:
                    return self._acquire(entry)
            self._report(LockEvent(id=lock_id, state=state, code=error.code().value[0], message=reason_of(error)))

    def _release(self, lock_id: int) -> None:
        if call := self._waiting.pop(lock_id, None):
            call.cancel()
        if key := self._keys.pop(lock_id, None):
            self._delete(key)
        self._report(LockEvent(id=lock_id, state=LockEvent.RELEASED))

    def _audit(self) -> None:
        """Report held keys that are gone, and delete lock keys that no acquisition owns."""
        session = self._start.open.session
        if not self._has_locked or not session:
            return
        request = etcd.LeaseTimeToLiveRequest(id=session, keys=True)
        response = self.connection.call("/etcdserverpb.Lease/LeaseTimeToLive", request, self._metadata)
        stored = set(etcd.LeaseTimeToLiveResponse.FromString(response).keys)

        for lock_id, key in list(self._keys.items()):
            if key not in stored and lock_id not in self._waiting:
                del self._keys[lock_id]
                self._report(LockEvent(id=lock_id, state=LockEvent.LOST))
        for key in stored.difference(self._keys.values()):
            place = re.search(rb"/%x/([0-9a-f]{9,16})\Z" % session, key)
            if place and 1 <= int(place[1], 16) >> _PLACE_BITS <= self._start.open.stream:
                self._delete(key)
                self._strays_deleted += 1

    def _delete(self, key: bytes) -> None:
        self.connection.call("/conclave.v1.Lock/Release", ReleaseRequest(key=key), self._metadata)

    def _report(self, event: LockEvent) -> None:
        self._handle(self, LockSessionResponse(events=[event]))
