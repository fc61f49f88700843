"""Logins, refusals and waits that must end."""

import asyncio
import json
import socket
import subprocess
import sys
import threading
import time
import unittest
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import grpc
from support import ENDPOINTS, TIMEOUT_S, ScriptedMember, serve

from conclave import (
    AlarmError,
    Client,
    ClosedError,
    ConclaveError,
    DeniedError,
    Instance,
    Lock,
    Registration,
    Session,
    UnavailableError,
    aio,
    get,
    instances,
    lead,
)
from conclave._etcd_pb2 import AuthenticateRequest
from conclave._wait_log import WaitLog

FULL = "conclave: too many leases: renewals are late, so this member accepts no new session"


def connect(test: unittest.TestCase) -> Client:
    client = Client(ENDPOINTS, user="root", password="secret", timeout=TIMEOUT_S, namespace=f"{uuid.uuid4()}/")
    return test.enterContext(client)


def refusing_endpoint(test: unittest.TestCase) -> str:
    reserved = test.enterContext(socket.socket())
    reserved.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{reserved.getsockname()[1]}"


class PasswordMember(grpc.GenericRpcHandler):
    """Accepts the password in `stored`, and gives every other call an empty response."""

    def __init__(self) -> None:
        self.stored = ""
        self.sent: list[str] = []

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        def respond(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            request = next(requests)
            if details.method.endswith("/Authenticate"):
                self.sent.append(AuthenticateRequest.FromString(request).password)
                if self.sent[-1] != self.stored:
                    context.abort(grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: authentication failed")
            yield b""

        return grpc.stream_stream_rpc_method_handler(respond)


class PasswordTest(unittest.TestCase):
    def setUp(self) -> None:
        self.file = Path(self.enterContext(TemporaryDirectory())) / "password"

    def test_a_password_file_is_read_as_in_the_other_clients(self) -> None:
        member = PasswordMember()
        open_client = partial(Client, serve(self, member), user="app", password_file=self.file, timeout=TIMEOUT_S)

        for case in json.loads((Path(__file__).parents[2] / "passwords.json").read_bytes()):
            with self.subTest(case):
                self.file.write_bytes(case["file"].encode())
                if not case["passwords"]:
                    self.assertRaisesRegex(OSError, "no password", open_client)
                    continue

                member.sent.clear()
                member.stored = case["passwords"][-1]
                with open_client() as client:
                    get(client, "key")
                self.assertEqual(member.sent, case["passwords"])

        self.file.write_bytes(b"caf\xe9")
        self.assertRaisesRegex(OSError, "not UTF-8", open_client)

    def test_a_login_tries_each_form_of_a_password_and_remembers_the_right_one(self) -> None:
        member = PasswordMember()
        self.file.write_text("a")
        client = self.enterContext(Client(serve(self, member), user="app", password_file=self.file, timeout=TIMEOUT_S))
        self.enterContext(self.assertLogs("conclave"))

        for content, member.stored, expected in (
            ("a", "wrong", ["a"]),
            ("a\n", "a", ["a"]),
            ("b\r\n", "a", ["b", "b\r\n", "a"]),
            ("b\r\n", "b\r\n", ["b", "b\r\n"]),
            ("b\r\n", "b\r\n", ["b\r\n"]),
            ("b\r\n", "b", ["b\r\n", "b"]),
            ("\ufeffc", "\ufeffc", ["c", "\ufeffc"]),
            ("d\n", "wrong", ["d", "d\n", "\ufeffc", "d", "d\n"]),
            ("d\n", "wrong", ["d", "d\n"]),
        ):
            self.file.write_bytes(content.encode())
            member.sent.clear()
            client._core.login.token = None
            if member.stored == "wrong":
                self.assertRaisesRegex(DeniedError, "authentication failed", get, client, "key")
            else:
                get(client, "key")
            self.assertEqual(member.sent, expected)

    def test_a_lock_survives_a_rotation_to_a_password_with_a_line_end(self) -> None:
        admin = connect(self)
        name = uuid.uuid4().hex

        def change_user(method: str, value: str) -> None:
            # Each of these requests has the fields of a login: a name and a string.
            admin._core.call(f"/etcdserverpb.Auth/{method}", AuthenticateRequest(name=name, password=value))

        change_user("UserAdd", "\ufefffirst\r\n")
        change_user("UserGrantRole", "root")
        self.file.write_bytes("\ufefffirst\r\n".encode())
        client = self.enterContext(Client(ENDPOINTS, user=name, password_file=self.file, timeout=TIMEOUT_S))

        with Session(client, ttl=60) as session, Lock(session, name) as held:
            self.file.write_bytes(b"second\n")
            change_user("UserChangePassword", "second\n")
            session._stream.close()
            with Lock(session, f"{name}-later"):
                held.put(f"{name}-data", "written")
            self.assertFalse(held.lost.is_set())


class RefusalTest(unittest.TestCase):
    def setUp(self) -> None:
        self.refusals: dict[int, str] = {}
        self.asked: list[int] = []
        endpoints = [serve(self, ScriptedMember(partial(self.respond, member))) for member in range(5)]
        self.client = self.enterContext(Client(endpoints, timeout=TIMEOUT_S))

    def respond(self, member: int, method: str, context: grpc.ServicerContext) -> None:
        if method == "Run":
            self.asked.append(member)
            if member in self.refusals:
                context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, self.refusals[member])

    def test_a_refused_session_finds_the_one_member_with_room(self) -> None:
        earlier = self.enterContext(Session(self.client, ttl=60))
        first_stream = earlier._stream
        for has_room in reversed(range(5)):
            self.refusals = {member: FULL for member in range(5) if member != has_room}
            Session(self.client, ttl=60).close()
            self.assertEqual(self.asked[-1], has_room)
        self.assertIs(earlier._stream, first_stream)
        self.assertFalse(first_stream.connection.failed.is_set())

    def test_a_session_fails_once_no_other_member_can_have_room(self) -> None:
        for refusal, expected in (FULL, 5), ("conclave: too many leases; revoke some or raise --max-leases", 1):
            self.refusals = dict.fromkeys(range(5), refusal)
            self.asked.clear()
            self.assertRaisesRegex(AlarmError, refusal, Session, self.client)
            self.assertEqual(len(self.asked), expected)

    def test_a_session_fails_at_once_on_a_server_without_sessions(self) -> None:
        def respond(method: str, context: grpc.ServicerContext) -> None:
            self.asked.append(0)
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "unknown service conclave.v1.LockSession")

        client = self.enterContext(Client(serve(self, ScriptedMember(respond)), timeout=TIMEOUT_S))
        self.assertRaisesRegex(ConclaveError, "sessions need a Conclave server", Session, client)
        self.assertEqual(len(self.asked), 1)

    def test_a_long_wait_for_a_session_or_a_connection_is_logged_with_its_cause(self) -> None:
        self.refusals = dict.fromkeys(range(5), "etcdserver: too many requests")
        self.client._core.timeout = 8
        unreachable = self.enterContext(Client(refusing_endpoint(self), timeout=8))
        with self.assertLogs("conclave") as logs, ThreadPoolExecutor() as pool:
            for opening in [pool.submit(Session, client) for client in (self.client, unreachable)]:
                self.assertRaises(UnavailableError, opening.result)
        self.assertRegex("\n".join(logs.output), "a call keeps failing.*too many requests")
        self.assertRegex("\n".join(logs.output), "cannot connect to any member.*refused")

    def test_long_waits_are_logged_at_a_limited_rate(self) -> None:
        waits = WaitLog("waiting at %s")
        with patch("conclave._wait_log._clock") as clock, self.assertLogs("conclave") as logs:
            for clock.now.return_value in range(30):
                waits.warn_if_due(0, str(clock.now()))
        self.assertEqual([record.args for record in logs.records], [("3",), ("13",), ("23",)])


class DrainTest(unittest.IsolatedAsyncioTestCase):
    async def test_a_drain_removes_the_instance_before_it_waits(self) -> None:
        client = connect(self)
        waits: list[tuple[float, list[Instance]]] = []

        def record(seconds: float) -> None:
            waits.append((seconds, instances(client, "web")))

        with patch("conclave._service.sleep", record):
            with Registration(client, "web", Instance("app.test:1"), drain=600):
                pass
            async with aio.Registration(client, "web", Instance("app.test:1"), drain=600):
                pass
            Registration(client, "web", Instance("app.test:1"), drain=0).close()
        self.assertEqual([(round(seconds / 600), found) for seconds, found in waits], [(1, []), (1, [])])

    async def test_the_default_drain_is_two_seconds_unless_the_caller_holds_a_lock(self) -> None:
        client = connect(self)

        def drain_of_thread(*_: object) -> float:
            with Registration(client, "web", Instance("app.test:1")) as registration:
                return registration._drain

        async def drain_of_task(*_: object) -> float:
            async with aio.Registration(client, "web", Instance("app.test:1")) as registration:
                return registration._inner._drain

        with patch("conclave._service.sleep"), Session(client, ttl=60) as session:
            self.assertEqual([lead(client, "leader", drain_of_thread, ttl=60), drain_of_thread()], [0, 2])
            self.assertEqual([await aio.lead(client, "leader", drain_of_task, ttl=60), await drain_of_task()], [0, 2])
            with Lock(session, "outer"):
                with Lock(session, "inner"):
                    pass
                self.assertEqual(drain_of_thread(), 0)
            self.assertEqual(drain_of_thread(), 2)

    def test_closing_again_starts_no_second_drain(self) -> None:
        registration = Registration(connect(self), "web", Instance("app.test:1"), drain=0.5)
        began = time.monotonic()
        registration.close()
        self.assertGreaterEqual(time.monotonic() - began, 0.5)
        with patch("conclave._service.sleep") as sleep:
            registration.close()
        self.assertLessEqual(sleep.call_args.args[0], 0)

    def test_an_invalid_drain_is_refused(self) -> None:
        for drain in -1, float("nan"), float("inf"):
            with self.assertRaisesRegex(ValueError, "drain must be"):
                Registration(connect(self), "web", Instance("app.test:1"), drain=drain)


class AsyncioTest(unittest.IsolatedAsyncioTestCase):
    async def test_cancelled_calls_keep_no_thread_in_an_outage(self) -> None:
        client = self.enterContext(Client(refusing_endpoint(self), timeout=10 * TIMEOUT_S))
        calls = [aio.get(client, "key"), aio.put(client, "key", ""), aio.instances(client, "web")]
        calls += [aio.leader(client, "election") for _ in range(100)]
        pending = asyncio.gather(*calls)

        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.sleep(0)  # Lets the calls start.
            await asyncio.to_thread(int)
            pending.cancel()
            with suppress(asyncio.CancelledError):
                await pending

            # This needs all of the client's threads at once.
            all_free = threading.Barrier(client._core.aio_threads._max_workers, timeout=TIMEOUT_S)
            await asyncio.gather(*(aio._call(client._core, all_free.wait) for _ in range(all_free.parties)))

    async def test_a_closed_client_says_so(self) -> None:
        client = connect(self)
        client.close()
        with self.assertRaises(ClosedError):
            await aio.get(client, "key")


# Each program stands for a signal that arrives while the main thread holds the lock of gRPC's channel.
INTERRUPTED = """
import sys, uuid
from conclave import *

client = Client(sys.argv[1], user="root", password="secret", timeout=600)
name = uuid.uuid4().hex

def interrupt():
    client._core.router.connect(600).channel._call_state.lock.acquire()
"""
ENDINGS = [
    """
def work(_):
    interrupt()
    sys.exit(0)

with client:
    lead(client, name, work)
""",
    """
registration = Registration(client, name, Instance("app.test:1"), ttl=5)
interrupt()
registration.close()
client.close()
""",
    """
with client, watch(client, name) as values:
    next(values)
    values._mirror._cancel = client._core.router.connect(600).channel._call_state.lock.acquire
    interrupt()
""",
    """
class Application:
    def __del__(self):
        client.close()

application = Application()
values = watch(client, name)
next(values)
""",
]


class ExitTest(unittest.TestCase):
    def test_a_program_ends_although_grpc_cannot_finish_its_calls(self) -> None:
        def run(ending: str) -> None:
            command = [sys.executable, "-c", INTERRUPTED + ending, ENDPOINTS]
            ended = subprocess.run(command, check=False, stderr=subprocess.PIPE, text=True, timeout=TIMEOUT_S)
            self.assertEqual(ended.returncode, 0, ended.stderr)
            self.assertNotIn("Traceback", ended.stderr)

        with ThreadPoolExecutor(len(ENDINGS)) as pool:
            list(pool.map(run, ENDINGS))
