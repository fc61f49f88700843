"""When a call is repeated, and how much time it gets."""

import threading
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from unittest.mock import Mock, patch

import grpc
from support import TIMEOUT_S, ScriptedMember, serve

from conclave import (
    Client,
    DeniedError,
    Instance,
    Registration,
    Session,
    UnavailableError,
    get,
    put,
    watch_prefix,
)
from conclave._errors import ClosedError
from conclave._transfer import _upload
from conclave._watch_monitor import transfer_time


class RetryTest(unittest.TestCase):
    def client_of(self, respond: Callable[[str, grpc.ServicerContext], None], timeout: float = TIMEOUT_S) -> Client:
        return self.enterContext(Client(serve(self, ScriptedMember(respond)), user="root", timeout=timeout))

    def test_errors_keep_their_meaning_behind_etcds_proxy(self) -> None:
        errors = iter(["invalid auth token", "leader changed", "permission denied"])

        def respond(method: str, context: grpc.ServicerContext) -> None:
            if method == "Range":
                context.abort(grpc.StatusCode.UNKNOWN, f"etcdserver: {next(errors)}")

        self.assertRaisesRegex(DeniedError, "permission denied", get, self.client_of(respond), "key")

    def test_slow_work_is_queued_once(self) -> None:
        respond = Mock(side_effect=lambda method, _: time.sleep(0 if method == "LeaseRevoke" else 3))
        client = self.client_of(respond)
        with ThreadPoolExecutor() as pool:
            write = pool.submit(put, client, "key", "")
            Session(client, ttl=60).close()
            write.result()
        methods = [call.args[0] for call in respond.call_args_list]
        self.assertCountEqual(methods, ["Authenticate", "Run", "Txn", "LeaseRevoke"])

    def test_many_small_writes_do_not_queue_ahead_of_heartbeats(self) -> None:
        peers: dict[str, list[str]] = {}
        all_sent = threading.Barrier(8)

        def respond(method: str, context: grpc.ServicerContext) -> None:
            peers.setdefault(method, []).append(context.peer())
            if method == "Txn":
                all_sent.wait(TIMEOUT_S)

        client = self.client_of(respond)
        with Session(client, ttl=60), ThreadPoolExecutor(all_sent.parties) as pool:
            list(pool.map(partial(put, client, "key"), [bytes(15_000)] * all_sent.parties))
        self.assertEqual(peers["Txn"].count(peers["Run"][0]), 1)

    def test_a_write_gets_time_for_the_bytes_ahead_while_responses_arrive(self) -> None:
        connection = self.client_of(Mock())._core.router.connect(TIMEOUT_S)
        with patch("conclave._transfer._clock") as clock, ExitStack() as writes:
            clock.now.return_value = 0
            *_, is_uploading = [writes.enter_context(_upload(connection, 15_000)) for _ in range(64)]
            for now, heard_at, expected in (40, 39, True), (40, 38, False), (70, 69, False):
                clock.now.return_value = now
                connection.heard_at[1] = heard_at
                self.assertEqual(is_uploading(), expected)
        self.assertEqual(connection.writes.bytes, 0)

    def test_a_backlog_excuses_no_silence_on_a_link_that_was_fast(self) -> None:
        connection = self.client_of(Mock())._core.router.connect(TIMEOUT_S)
        with patch("conclave._transfer._clock") as clock:
            clock.now.return_value = 0
            with _upload(connection, 30_000):
                clock.now.return_value = 0.01

            # After one failure, the link counts as slow again.
            for is_excused in False, True:
                with suppress(ConnectionError), _upload(connection, 240_000) as is_uploading:
                    connection.heard_at[1] = clock.now() + 0.01
                    clock.now.return_value += 2
                    self.assertEqual(is_uploading(), is_excused)
                    raise ConnectionError

    def test_a_transfer_that_runs_out_of_time_names_the_setting(self) -> None:
        proceed = threading.Event()
        self.addCleanup(proceed.set)
        endpoint = serve(self, ScriptedMember(lambda *_: proceed.wait(TIMEOUT_S)))
        client = self.enterContext(Client(endpoint, timeout=1))
        client._core.router.connect(TIMEOUT_S)
        with ThreadPoolExecutor() as pool:
            for call in pool.submit(get, client, "key"), pool.submit(put, client, "key", bytes(100_000)):
                self.assertRaisesRegex(UnavailableError, "raise `timeout`", call.result)

    def test_each_repeated_listing_of_a_watch_gets_more_time(self) -> None:
        client = self.client_of(Mock(), timeout=200)
        outcomes = [([], 1), *[UnavailableError("too slow")] * 3, DeniedError("the end")]
        with (
            patch.object(client._core, "list_range", side_effect=outcomes) as listing,
            patch.object(client._core, "retry"),  # Each watch ends at once.
            self.assertLogs("conclave"),
        ):
            self.assertRaises(DeniedError, list, watch_prefix(client, "key"))
        self.assertEqual([call.kwargs["timeout"] for call in listing.call_args_list], [200, 400, 800, 900, 900])

    def test_only_a_large_value_excuses_the_silence_of_a_watch(self) -> None:
        self.assertEqual(transfer_time([], listing_s=30), 0)
        self.assertLess(transfer_time([200] * 10_000, listing_s=30), 0.01)
        self.assertAlmostEqual(transfer_time([600_000, 400_000], listing_s=8), 4.8)

    def test_a_refused_registration_backs_off(self) -> None:
        refusals = [UnavailableError("conclave: too many leases")] * 10
        with patch("conclave._service.spawn_beside_caller"), patch("conclave._service.Mirror"):
            registration = self.enterContext(Registration(self.client_of(Mock()), "web", Instance("a:1"), drain=0))
        registration._wake.set()
        with (
            patch.object(registration, "_restore", side_effect=[*refusals, ClosedError("the end")]),
            patch.object(registration, "_closed", Mock(is_set=lambda: False)) as closed,
            self.assertLogs("conclave"),
        ):
            registration._keep()

        pauses = [call.args[0] for call in closed.wait.call_args_list]
        self.assertLessEqual(pauses[0], 0.2)
        self.assertTrue(all(2.5 <= pause <= 5 for pause in pauses[5:]), pauses)
        self.assertEqual(len(set(pauses)), len(refusals))

    def test_a_login_outlives_an_impatient_caller(self) -> None:
        proceed = threading.Event()
        respond = Mock(side_effect=lambda *_: proceed.wait(TIMEOUT_S))
        client = self.client_of(respond, timeout=0)
        self.assertRaises(UnavailableError, get, client, "key")

        proceed.set()
        client._core.timeout = TIMEOUT_S
        self.assertIsNone(get(client, "key"))
        self.assertEqual([call.args[0] for call in respond.call_args_list], ["Authenticate", "Range"])
