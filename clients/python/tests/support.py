"""What the tests share. They cover what only Python has; the lock conformance suite covers the rest.

They run against the cluster in CONCLAVE_ENDPOINTS, whose root password is "secret" and whose first member is down.
"""

import os
import socket
import threading
import time
import unittest
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count

import grpc

from conclave import (
    Client,
    Lock,
    Session,
    Watch,
)
from conclave._etcd_pb2 import AnyResponse
from conclave.v1.lock_session_pb2 import LockSessionResponse

ENDPOINTS = os.environ["CONCLAVE_ENDPOINTS"]
TIMEOUT_S = 60


class SessionTestCase(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        client = Client(ENDPOINTS, user="root", password="secret", timeout=TIMEOUT_S, namespace=f"{uuid.uuid4()}/")
        self.client = self.enterContext(client)
        self.pool = self.enterContext(ThreadPoolExecutor())
        self.session = self.enterContext(Session(self.client, ttl=60))
        self.lock = Lock(self.session, "lock", value=b"one")
        self.writer = Lock(self.session, "writer").acquire()

    def watch_keys(self, name: str) -> Watch[list[int]]:
        return Watch(self.client, self.client._core.children(name), lambda kvs: [kv.create_revision for kv in kvs])

    def wait_for_keys(self, name: str, expected: int, after: int = 0) -> int:
        with self.watch_keys(name) as watch:
            while len(found := [revision for revision in watch.next(TIMEOUT_S) if revision > after]) != expected:
                pass
        return max(found, default=0)


class Balancer(ExitStack):
    """One address in front of a live member."""

    def __init__(self) -> None:
        super().__init__()
        self._listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.callback(self._listener.shutdown, socket.SHUT_RDWR)
        self.port = self._listener.getsockname()[1]
        self.bytes_per_s = float("inf")
        self._accepted = 0
        self._silent_through = 0
        self._overloaded_at = float("inf")
        threading.Thread(target=self._accept, daemon=True).start()

    def silence(self, future_connections: int) -> None:
        """Drop all data of the open connections, and of the next ones."""
        self._silent_through = self._accepted + future_connections

    def overload(self) -> None:
        """Stall the open connections until the next one arrives, and drop all data of new ones."""
        self._overloaded_at = self._accepted

    def _accept(self) -> None:
        host, port = ENDPOINTS.rpartition("//")[2].split(":")
        with suppress(OSError):
            while True:
                near = self.enter_context(self._listener.accept()[0])
                far = self.enter_context(socket.create_connection((host, int(port))))
                self._accepted += 1
                for ends in (near, far), (far, near):
                    threading.Thread(target=self._relay, args=(*ends, self._accepted), daemon=True).start()

    def _relay(self, source: socket.socket, target: socket.socket, number: int) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                while self._accepted == self._overloaded_at:
                    time.sleep(0.01)
                if self._silent_through < number <= self._overloaded_at:
                    target.sendall(data)
                    time.sleep(len(data) / self.bytes_per_s)


class GrpcBalancer(grpc.GenericRpcHandler):
    """Gives calls in turn to its members, all played by one live member. Those in `silent` stop responding."""

    def __init__(self, channel: grpc.Channel, members: int = 3) -> None:
        self.silent: set[int] = set()
        # By method: the members that its next calls must get.
        self.planned: dict[str, list[int]] = {}
        # By method: how long each of its calls waits for its member.
        self.delays: dict[str, float] = {}
        # The methods that the members lack.
        self.missing: set[str] = set()
        self._channel = channel
        self._members = members
        self._turns = count()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        method = details.method.rpartition("/")[2]
        if method in self.missing:
            return None
        member = (self.planned.get(method) or [next(self._turns) % self._members + 1]).pop()
        # A field that is appended to an encoded message replaces the earlier one.
        header = b"" if method in ("Check", "Run") else AnyResponse(header={"member_id": member}).SerializeToString()

        def relay(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            ended = threading.Event()
            context.add_callback(ended.set)
            if not ended.wait(self.delays.get(method, 0)) and member not in self.silent:
                call = self._channel.stream_stream(details.method)(requests, metadata=details.invocation_metadata)
                context.add_callback(call.cancel)
                with suppress(grpc.RpcError):
                    yield from (response + header for response in call if member not in self.silent)
            if member in self.silent and context.is_active():
                ended.wait(TIMEOUT_S)

        return grpc.stream_stream_rpc_method_handler(relay)


class ScriptedMember(grpc.GenericRpcHandler):
    """Answers probes and surveys, and calls `respond` before it gives any other call an empty response."""

    def __init__(self, respond: Callable[[str, grpc.ServicerContext], None]) -> None:
        self._respond = respond

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        method = details.method.rpartition("/")[2]

        def serve(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            if method not in ("Check", "AuthStatus"):
                self._respond(method, context)
            status = LockSessionResponse(status={"session": 1, "safe_ms": 30_000})
            for _ in requests:
                yield status.SerializeToString() if method == "Run" else b""

        return grpc.stream_stream_rpc_method_handler(serve)


def serve(test: unittest.TestCase, handler: grpc.GenericRpcHandler) -> str:
    server = grpc.server(ThreadPoolExecutor(64), [handler])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    test.addCleanup(server.stop, None)
    return f"127.0.0.1:{port}"
