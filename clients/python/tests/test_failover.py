"""Silent members, balancers, slow links and renewed logins."""

import asyncio
import math
import socket
import threading
import time
import unittest
import uuid
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import AsyncMock, Mock, patch

import grpc
from support import ENDPOINTS, TIMEOUT_S, Balancer, GrpcBalancer, serve

from conclave import (
    Client,
    ConclaveError,
    DeniedError,
    Instance,
    Lock,
    Registration,
    Session,
    UnavailableError,
    aio,
    get,
    lead,
    put,
    watch_instances,
    watch_leader,
    watch_prefix,
)
from conclave._balancer import BalancerDetector
from conclave._record import encode


class FailoverTest(unittest.TestCase):
    def connect(self, endpoints: str) -> Client:
        return self.enterContext(Client(endpoints, user="root", password="secret", timeout=TIMEOUT_S))

    def connect_without_probes(self, balancer: GrpcBalancer) -> Client:
        """Return a client that only copies can help. On a busy machine, a slow probe would let a new connection win."""
        client = self.connect(serve(self, balancer))
        self.enterContext(patch.object(client._core.router, "is_serving", return_value=True))
        return client

    def test_a_lock_and_a_watch_pass_many_silent_connections_to_one_address(self) -> None:
        balancer = self.enterContext(Balancer())
        holder, observer = (self.connect(f"127.0.0.1:{balancer.port}") for _ in range(2))
        name = uuid.uuid4().hex
        with Session(holder, ttl=60) as session, watch_leader(observer, name) as leaders:
            guard = Lock(session, f"{name}-held").acquire()
            self.assertIsNone(leaders.next(TIMEOUT_S))

            balancer.silence(20)
            with Lock(session, name, value=b"new"):
                self.assertEqual(leaders.next(TIMEOUT_S), b"new")
            self.assertFalse(guard.lost.is_set())

    def test_a_lock_a_watch_and_a_new_session_pass_a_silent_member_behind_a_grpc_balancer(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])))
        client = self.connect(serve(self, balancer))
        name = uuid.uuid4().hex
        balancer.planned = {"Run": [1], "Range": [2], "Watch": [1]}
        with Session(client, ttl=60) as session, watch_instances(client, name) as found:
            guard = Lock(session, f"{name}-held").acquire()
            self.assertEqual(found.next(TIMEOUT_S), [])
            guard.put(f"{name}/a:1", encode(Instance("a:1")))
            self.assertEqual(len(found.next(TIMEOUT_S)), 1)

            balancer.planned = {"Run": [1] * 4, "Txn": [1]}
            balancer.silent.add(1)
            with Registration(client, name, Instance("b:1"), ttl=60, drain=0), Lock(session, f"{name}-new"):
                self.assertEqual(len(found.next(TIMEOUT_S)), 2)
                self.assertFalse(guard.lost.is_set())
                balancer.silent.clear()

    def test_a_call_leaves_a_silent_member_that_its_balancer_no_longer_uses(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])))
        client = self.connect(serve(self, balancer))
        balancer.planned = {"Txn": [4]}
        balancer.silent.add(4)
        with patch("conclave._router.MAX_ATTEMPT_TIMEOUT_S", 1000):
            put(client, key := uuid.uuid4().hex, "arrived")
        self.assertEqual(get(client, key), b"arrived")

    def test_a_login_a_read_and_a_watch_pass_a_silent_member_on_the_same_connection(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])))
        client = self.connect_without_probes(balancer)
        connection = client._core.router.connect(TIMEOUT_S)
        balancer.planned = {"Authenticate": [4, 4], "Range": [4, 4], "Watch": [4, 4]}
        balancer.silent.add(4)

        name = uuid.uuid4().hex
        with watch_instances(client, name) as found:
            self.assertEqual(found.next(TIMEOUT_S), [])
            put(client, f"{name}/a:1", encode(Instance("a:1")))
            self.assertEqual(len(found.next(TIMEOUT_S)), 1)
        self.assertFalse(any(balancer.planned.values()))
        self.assertIs(client._core.router.connect(TIMEOUT_S), connection)

    def test_a_session_finds_a_balancer_of_two_members_before_one_falls_silent(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])), members=2)
        client = self.connect(serve(self, balancer))
        with Session(client, ttl=60):
            self.assertTrue(client._core.router.detector.is_balanced.wait(TIMEOUT_S))

    def test_a_new_client_passes_the_silent_one_of_two_members(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])), members=2)
        client = self.connect_without_probes(balancer)
        balancer.planned = {"Authenticate": [1], "Info": [2, 1], "Txn": [2, 1]}
        balancer.silent.add(1)

        put(client, uuid.uuid4().hex, "")
        self.assertTrue(client._core.router.detector.is_balanced.is_set())

    def test_one_member_that_stalls_in_a_survey_is_no_balancer(self) -> None:
        calls = [Future() for _ in range(18)]
        connection = Mock(start=Mock(side_effect=calls))
        detector = BalancerDetector()
        with patch("conclave._balancer._clock") as clock:
            # The second survey overtakes the first, which was sent only just before it. The third waits for both.
            for now, answered in (0, calls[:3]), (0.3, calls[6:9]), (5, calls[3:6] + calls[9:]):
                clock.now.return_value = now
                detector.survey_if_due(connection)
                for call in answered:
                    call.set_result(b"")
        self.assertEqual(connection.start.call_count, len(calls))
        self.assertFalse(detector.is_balanced.is_set())

    def test_one_member_that_answers_out_of_order_after_a_stall_is_no_balancer(self) -> None:
        calls = [Future() for _ in range(12)]
        connection = Mock(start=Mock(side_effect=calls))
        detector = BalancerDetector()
        with patch("conclave._balancer._clock") as clock, patch("conclave._balancer.spawn") as spawn:
            for now, answered in (0, calls[:3]), (5, calls[6:] + calls[3:6]):
                clock.now.return_value = now
                detector.survey_if_due(connection)
                for call in answered:
                    call.set_result(b"")
        _, confirm = spawn.call_args.args
        confirm()
        self.assertFalse(detector.is_balanced.is_set())

    def test_overdue_writes_share_one_question_about_deduplication(self) -> None:
        connection = Mock()
        detector = BalancerDetector()
        with patch("conclave._balancer._clock", now=Mock(return_value=1)):
            self.assertFalse(any(detector.deduplicates(connection, ()) for _ in range(10)))
        connection.start.assert_called_once()

    def test_a_write_gets_no_copy_unless_the_members_deduplicate(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])))
        client = self.connect_without_probes(balancer)
        balancer.missing.add("Info")
        balancer.planned = {"Txn": [1] * 10}
        balancer.delays["Txn"] = 3

        put(client, uuid.uuid4().hex, "")
        self.assertTrue(client._core.router.detector.is_balanced.wait(TIMEOUT_S))
        self.assertEqual(len(balancer.planned["Txn"]), 9)

    def test_a_login_waits_longer_for_its_copy(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])))
        client = self.connect_without_probes(balancer)
        balancer.planned = {"Authenticate": [4]}
        balancer.silent.add(4)

        began = time.monotonic()
        self.assertIsNone(get(client, "absent"))
        self.assertGreater(time.monotonic() - began, 1)

    def test_a_session_resumes_although_each_start_is_slower_than_its_copies(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])))
        client = self.connect_without_probes(balancer)
        with Session(client, ttl=60) as session, Lock(session, uuid.uuid4().hex) as held:
            self.assertTrue(client._core.router.detector.is_balanced.wait(TIMEOUT_S))
            balancer.delays["Run"] = 2
            session._stream.close()
            Lock(session, uuid.uuid4().hex).acquire(TIMEOUT_S)
            self.assertFalse(held.lost.is_set())
            # By growing delays alone, it would take more than 20 streams.
            self.assertLess(session._stream.number, 16)

    def test_only_sessions_without_locks_take_turns_to_resume(self) -> None:
        with patch("conclave._turns._MAX_RESUMING", 1):
            client = self.connect(ENDPOINTS)
        idle, holder = (self.enterContext(Session(client, ttl=600)) for _ in range(2))
        Lock(holder, uuid.uuid4().hex).acquire()

        with client._core.turns.await_turn(math.inf, lambda: True):
            for session in idle, holder:
                session._stream.close()
            Lock(holder, uuid.uuid4().hex).acquire(TIMEOUT_S)
            self.assertEqual(idle._stream.number, 1)
        deadline = time.monotonic() + TIMEOUT_S
        while idle._stream.number == 1:
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.05)

    def test_a_session_that_gets_no_turn_resumes_in_time(self) -> None:
        with patch("conclave._turns._MAX_RESUMING", 0):
            client = self.connect(ENDPOINTS)
        # The shortest wait leaves half of the grace period for a busy machine.
        with patch("conclave._session.random", uniform=min), Session(client, ttl=30) as session:
            session._stream.close()
            while session._stream.number == 1:
                self.assertFalse(session.ended)
                time.sleep(0.05)

    def test_a_session_with_a_short_grace_period_waits_for_no_turn(self) -> None:
        session = Mock(_grace=0.6, _ttl=5, _last_heard=100)
        session._core.turns.await_turn.side_effect = InterruptedError
        self.assertRaises(InterruptedError, Session._open_in_turn, session, Mock(), (), math.inf)
        self.assertLessEqual(session._core.turns.await_turn.call_args.args[0], session._last_heard)

    def test_lead_obeys_stop_in_an_outage(self) -> None:
        def stop_candidate(is_async: bool, has_led: bool) -> None:
            balancer = self.enterContext(Balancer())
            # Nothing but `stop` can end this client's calls before the test fails.
            client = Client(f"127.0.0.1:{balancer.port}", user="root", password="secret", timeout=10 * TIMEOUT_S)
            self.enterContext(client)
            stop = asyncio.Event() if is_async else threading.Event()

            def work(_: object) -> None:
                balancer.silence(10_000)
                stop.set()

            async def run() -> None:
                if not has_led:
                    balancer.silence(10_000)
                    asyncio.get_running_loop().call_later(0.2, stop.set)
                if is_async:
                    await aio.lead(client, uuid.uuid4().hex, AsyncMock(side_effect=work), stop=stop)
                else:
                    await asyncio.to_thread(lead, client, uuid.uuid4().hex, work, stop=stop)

            asyncio.run(run())

        pool = self.enterContext(ThreadPoolExecutor(4))
        for outcome in [pool.submit(stop_candidate, *case) for case in product((False, True), repeat=2)]:
            self.assertIsNone(outcome.exception(TIMEOUT_S))

    def test_a_fenced_write_ends_with_its_protection_or_session(self) -> None:
        def write_in_outage(ttl: float, ends_session: bool) -> None:
            balancer = self.enterContext(Balancer())
            client = Client(f"127.0.0.1:{balancer.port}", user="root", password="secret", timeout=10 * TIMEOUT_S)
            session = Session(self.enterContext(client), ttl=ttl)
            guard = Lock(session, uuid.uuid4().hex).acquire()
            balancer.silence(10_000)
            if ends_session:
                threading.Timer(1, session._end).start()
            self.assertRaisesRegex(UnavailableError, "may or may not be applied", guard.put, uuid.uuid4().hex, "")

        pool = self.enterContext(ThreadPoolExecutor(2))
        for outcome in pool.submit(write_in_outage, 20, False), pool.submit(write_in_outage, 600, True):
            self.assertIsNone(outcome.exception(TIMEOUT_S))

    def test_a_watch_follows_large_values_on_a_slow_link(self) -> None:
        balancer = self.enterContext(Balancer())
        writer = self.connect(ENDPOINTS)
        reader = self.enterContext(Client(f"127.0.0.1:{balancer.port}", user="root", password="secret"))
        name = uuid.uuid4().hex.encode()
        put(writer, name + b"/old", bytes(600_000))
        values = self.enterContext(watch_prefix(reader, name))
        values.next(TIMEOUT_S)
        balancer.bytes_per_s = 125_000

        # The first event outlasts the watch, and the listing then outlasts the default timeout.
        # A later event must arrive on the watch itself.
        with patch.object(reader._core, "list_range", wraps=reader._core.list_range) as listing:
            for number in range(4):
                listing.reset_mock()
                value = bytes([number]) * 900_000
                put(writer, name + b"/new", value)
                self.assertTrue(values.next(2 * TIMEOUT_S)[name + b"/new"] == value)
                if not listing.called:
                    return
        self.fail("each event needed a listing")

    def test_a_late_heartbeat_needs_no_new_connection(self) -> None:
        balancer = self.enterContext(Balancer())
        client = self.connect(f"127.0.0.1:{balancer.port}")
        with Session(client, ttl=60) as session:
            connection = client._core.router.connect(TIMEOUT_S)
            balancer.overload()
            Lock(session, uuid.uuid4().hex).acquire(TIMEOUT_S)
            self.assertIs(client._core.router.connect(TIMEOUT_S), connection)

    def test_all_names_are_looked_up_before_a_member_fails(self) -> None:
        port = self.enterContext(Balancer()).port
        client = self.connect(f"127.0.0.1:{port},spare.test:{port}")
        looked_up = threading.Event()
        client._core.router._endpoints[1]._look_up = looked_up.set
        self.assertIsNone(get(client, "absent"))
        self.assertTrue(looked_up.wait(TIMEOUT_S))

    def test_each_address_of_a_name_is_tried_while_the_name_server_is_silent(self) -> None:
        balancer = self.enterContext(Balancer())
        self.enterContext(socket.create_server(("127.0.0.2", balancer.port)))  # Never responds.
        answers = threading.Semaphore(1)
        self.addCleanup(answers.release)
        real = socket.getaddrinfo

        def look_up(host: str, *arguments: object, **options: object) -> list[object]:
            if host != "members.test":
                return real(host, *arguments, **options)
            answers.acquire()
            return real("127.0.0.2", *arguments, **options) + real("127.0.0.1", *arguments, **options)

        client = self.connect(f"members.test:{balancer.port}")
        with patch("socket.getaddrinfo", look_up):
            self.assertIsNone(get(client, "absent"))
            balancer.silence(0)
            self.assertIsNone(get(client, "absent"))

    def test_a_session_renews_an_ageing_token(self) -> None:
        client = self.connect(ENDPOINTS)
        with Session(client, ttl=60):
            token = client._core.login.token
            client._core.login.renew_at = 0
            deadline = time.monotonic() + TIMEOUT_S
            while client._core.login.token == token:
                self.assertLess(time.monotonic(), deadline)
                time.sleep(0.05)

    def test_each_login_reads_the_password_file(self) -> None:
        file = Path(self.enterContext(TemporaryDirectory())) / "password"
        self.assertRaises(FileNotFoundError, Client, ENDPOINTS, user="root", password_file=file)
        file.write_text("outdated")
        with Client(ENDPOINTS, user="root", password_file=file, timeout=TIMEOUT_S) as client:
            self.assertRaisesRegex(ConclaveError, "authentication failed", get, client, "absent")
            file.write_bytes("\ufeffsecret\r\n".encode())
            self.assertIsNone(get(client, "absent"))

    def test_a_session_and_a_watch_wait_for_a_new_password(self) -> None:
        file = Path(self.enterContext(TemporaryDirectory())) / "password"
        file.write_text("secret")
        client = self.enterContext(Client(ENDPOINTS, user="root", password_file=file, timeout=TIMEOUT_S))
        session = self.enterContext(Session(client, ttl=60))
        name = uuid.uuid4().hex

        file.write_text("outdated")
        client._core.login.token = None
        with self.assertLogs("conclave"):
            self.assertIsNone(get(client, name))  # The file is merely ahead of the cluster.

        client._core.login._accepted = "also outdated"
        client._core.login.token = None
        with self.assertLogs("conclave") as logs:
            session._stream.close()
            leaders = self.enterContext(watch_leader(client, name))
            deadline = time.monotonic() + TIMEOUT_S
            while not all(text in str(logs.output) for text in ("cannot resume", "cannot watch", "login failed")):
                self.assertLess(time.monotonic(), deadline)
                time.sleep(0.05)
        self.assertRaisesRegex(DeniedError, "authentication failed", get, client, name)

        file.write_text("secret")
        self.assertIsNone(leaders.next(TIMEOUT_S))
        with Lock(session, name, value=b"new"):
            self.assertEqual(leaders.next(TIMEOUT_S), b"new")
