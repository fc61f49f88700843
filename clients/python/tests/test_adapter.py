"""The stand-in for LockSession/Run on members of version 0.1.0."""

import unittest
from concurrent.futures import Future
from unittest.mock import Mock, patch

import grpc

from conclave._adapter import Adapter
from conclave._etcd_pb2 import LeaseTimeToLiveResponse
from conclave.v1.lock_session_pb2 import AcquireLock, LockEvent


class BusyError(grpc.RpcError):
    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.FAILED_PRECONDITION

    def details(self) -> str:
        return "held"


class AdapterTest(unittest.TestCase):
    """Runs the adapter's tasks one by one, against a mock of a member of version 0.1.0."""

    def try_lock(self, *, is_owned: bool = False, is_audit_first: bool = False) -> list[int]:
        """Try a lock whose queue has a key from the session's previous stream. Return the reported states."""
        stored = [b"l/7/1000000ff"]

        def acquire(*_, **__) -> Future[bytes]:
            outcome = Future()
            if stored:
                outcome.set_exception(BusyError())
            else:
                outcome.set_result(b"")
            return outcome

        def call(path, request, _metadata) -> bytes:
            if path.endswith("/Release"):
                stored.remove(request.key)
                return b""
            return LeaseTimeToLiveResponse(keys=stored).SerializeToString()

        events = []
        connection = Mock(call=call, unary=lambda _: Mock(future=acquire))
        with patch("conclave._adapter.spawn"):
            adapter = Adapter(connection, lambda _, response: events.extend(response.events), (), has_locked=True)
        adapter._start.open.session = 7
        adapter._start.open.stream = 2
        if is_owned:
            adapter._keys[99] = stored[0]

        adapter._acquire(AcquireLock(id=1, name=b"l", no_wait=True))
        if is_audit_first:
            adapter._audit()
        while not adapter._tasks.empty():
            adapter._tasks.get()()
        return [event.state for event in events]

    def test_a_stray_key_does_not_make_a_lock_busy(self) -> None:
        self.assertEqual(self.try_lock(), [LockEvent.HELD])

    def test_a_stray_key_that_a_periodic_audit_deletes_does_not_make_a_lock_busy(self) -> None:
        self.assertEqual(self.try_lock(is_audit_first=True), [LockEvent.HELD])

    def test_a_holder_in_the_same_session_makes_a_lock_busy(self) -> None:
        self.assertEqual(self.try_lock(is_owned=True), [LockEvent.BUSY])
