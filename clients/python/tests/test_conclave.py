"""What only Python has; the lock conformance suite covers the rest.

Runs against the cluster in CONCLAVE_ENDPOINTS, whose root password is "secret" and whose first member is down.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
import threading
import time
import unittest
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import ContextVar, copy_context
from dataclasses import replace
from functools import partial
from itertools import count, product
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import AsyncMock, Mock, patch

import grpc

from conclave import (
    AlarmError,
    CancelledError,
    Client,
    ConclaveError,
    DeniedError,
    Guard,
    HeldError,
    Instance,
    Lock,
    LostError,
    Registration,
    Session,
    UnavailableError,
    Watch,
    _clock,
    aio,
    delete,
    get,
    get_prefix,
    instances,
    lead,
    leader,
    put,
    watch_instances,
    watch_leader,
    watch_prefix,
)
from conclave._adapter import Adapter
from conclave._connection import Connection, Endpoint
from conclave._errors import ClosedError, OutdatedLoginError
from conclave._etcd_pb2 import AnyResponse, LeaseTimeToLiveResponse
from conclave._heartbeats import heartbeat_interval
from conclave._record import encode
from conclave._stream import RunStream
from conclave._transfer import _upload
from conclave._watch_monitor import transfer_time
from conclave.v1.lock_session_pb2 import AcquireLock, LockEvent, LockSessionResponse

ENDPOINTS = os.environ["CONCLAVE_ENDPOINTS"]
RECORDS = json.loads((Path(__file__).parents[2] / "records.json").read_bytes())
TIMEOUT_S = 60


class ConclaveTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        client = Client(ENDPOINTS, user="root", password="secret", timeout=TIMEOUT_S, namespace=f"{uuid.uuid4()}/")
        self.client = self.enterContext(client)
        self.pool = self.enterContext(ThreadPoolExecutor())
        self.session = self.enterContext(Session(self.client, ttl=60))
        self.lock = Lock(self.session, "lock", value=b"one")
        self.writer = Lock(self.session, "writer").acquire()

    def watch_keys(self, name: str) -> Watch[list[int]]:
        return Watch(self.client, self.client._children(name), lambda kvs: [kv.create_revision for kv in kvs])

    def wait_for_keys(self, name: str, expected: int, after: int = 0) -> int:
        with self.watch_keys(name) as watch:
            while len(found := [revision for revision in watch.next(TIMEOUT_S) if revision > after]) != expected:
                pass
        return max(found, default=0)

    def test_a_resting_client_sends_one_heartbeat_for_all_sessions_and_no_probe(self) -> None:
        sessions = [self.enterContext(Session(self.client)) for _ in range(10)]
        self.enterContext(self.watch_keys("lock")).next(TIMEOUT_S)
        send = self.enterContext(patch.object(RunStream, "send", autospec=True, side_effect=RunStream.send))
        probe = self.enterContext(patch.object(Connection, "probe", autospec=True, side_effect=Connection.probe))

        # The heartbeats take a few rounds to join. A period is longer than a promise, and than the interval of probes.
        for _ in range(TIMEOUT_S // 6):
            send.reset_mock()
            probe.reset_mock()
            time.sleep(6)
            if 0 < send.call_count <= 7 and not probe.called:
                break
        else:
            self.fail(f"{send.call_count} heartbeats and {probe.call_count} probes")
        self.assertTrue(all(session.protected for session in sessions))

    def test_a_longer_session_sends_fewer_heartbeats(self) -> None:
        intervals = [heartbeat_interval(*times) for times in [(4, 2), (10, 5), (60, 5), (30, 15), (30, 30), (900, 450)]]
        self.assertEqual(intervals, [0.5, 1, 1, 3, 3, 30])

        with patch.object(self.session._stream, "send", wraps=self.session._stream.send) as send:
            began = time.monotonic()
            time.sleep(3)
        self.assertLessEqual(send.call_count, 1 + (time.monotonic() - began) / 6)

    def test_a_block_that_lost_its_lock_raises(self) -> None:
        with self.assertRaisesRegex(LostError, "deleted"), self.lock:
            self.assertFalse(self.lock.lost.is_set())
            self.writer.write({self.lock.key: None})
            self.assertTrue(self.lock.lost.wait(TIMEOUT_S))
        with self.assertRaises(KeyError), self.lock:
            self.writer.write({self.lock.key: None})
            self.lock.lost.wait(TIMEOUT_S)
            raise KeyError

    def test_a_block_that_has_polled_its_loss_ends_quietly(self) -> None:
        with self.lock as guard:
            self.writer.write({guard.key: None})
            while guard.protected:
                time.sleep(0.01)
        with self.assertRaises(LostError), self.lock as guard:
            self.assertTrue(guard.protected)
            self.writer.write({guard.key: None})
            guard._guarded.lost.wait(TIMEOUT_S)
        with self.lock:
            self.session._table.end("it expired")
            self.assertFalse(self.session.protected)

    def test_threads_that_asyncio_lends_may_pass_a_lock_around(self) -> None:
        threads = [self.enterContext(ThreadPoolExecutor(1)) for _ in range(2)]
        # Like `asyncio.to_thread`, run each call in a copy of the context.
        for acquirer, releaser in product(threads, repeat=2):
            with Lock(self.session, "lock"):
                self.assertIsInstance(releaser.submit(copy_context().run, self.lock.acquire, 0).exception(), HeldError)
            guard = acquirer.submit(copy_context().run, self.lock.acquire).result()
            self.assertEqual((self.lock.token, self.lock.protected), (guard.token, True))
            releaser.submit(copy_context().run, self.lock.release).result()
            self.assertIsNone(leader(self.client, "lock"))

    async def test_the_default_executor_may_pass_a_lock_around(self) -> None:
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(None, lambda: self.lock.acquire().release())
        self.lock.acquire()
        await loop.run_in_executor(None, self.lock.release)
        self.assertIsNone(leader(self.client, "lock"))

    def test_a_former_holder_does_not_see_a_later_acquisition(self) -> None:
        self.lock.acquire().release()
        guard = self.pool.submit(self.lock.acquire).result()
        self.assertEqual((self.lock.token, self.lock.protected, self.lock.lost.is_set()), (0, False, True))
        self.assertRaises(RuntimeError, self.lock.release)
        self.assertTrue(guard.protected)

    async def test_a_lent_thread_does_not_see_a_later_block(self) -> None:
        await asyncio.to_thread(lambda: self.lock.acquire().release())
        with self.lock:
            self.assertFalse(await asyncio.to_thread(lambda: self.lock.protected))

    def test_a_nested_candidate_leads_its_parent(self) -> None:
        with Lock(self.session, "lock/a", value=b"nested"):
            self.assertEqual(leader(self.client, "lock"), b"nested")

    def test_the_cluster_fences_a_holder_that_was_not_told(self) -> None:
        guard = self.lock.acquire()
        guard.put("data", "first")
        with self.session._table.mutex:  # Holds back the member's report.
            self.writer.write({guard.key: None})
            self.assertRaises(LostError, guard.put, "data", "late")
        self.assertEqual(get(self.client, "data"), b"first")

    def test_a_lapse_sets_the_event_and_a_heartbeat_restores_protection(self) -> None:
        table = self.session._table
        with self.lock:
            with patch.object(table, "extend"):  # Ignores the responses to heartbeats.
                with table.mutex:
                    table._safe_until = 0
                self.assertTrue(self.lock.lost.wait(TIMEOUT_S))
                self.assertFalse(self.lock.protected)
            with Lock(self.session, "granted after the next heartbeat"):
                self.assertTrue(self.lock.protected)

    async def test_a_check_needs_neither_another_thread_nor_the_event_loop(self) -> None:
        checked, awaited = (Lock(self.session, name).acquire().lost for name in "ab")
        on_loop = (await aio.Lock(self.session, "c").acquire()).lost
        table = self.session._table
        with table.mutex:  # Stops the session's threads.
            self.assertFalse(checked.is_set() or awaited.wait(0) or on_loop.is_set())
            table._safe_until = _clock.now() + 0.05
            self.assertTrue(awaited.wait(0.1))
            self.assertTrue(checked.is_set())
            self.assertTrue(on_loop.is_set())

    async def test_a_worker_thread_may_be_the_first_to_check_an_async_lock(self) -> None:
        lock = aio.Lock(self.session, "lock")
        guard = await lock.acquire()
        self.assertFalse(await asyncio.to_thread(lambda: guard.lost.is_set() or lock.lost.is_set()))

        waiter = asyncio.create_task(guard.lost.wait())
        await asyncio.to_thread(self.writer.write, {guard.key: None})
        self.assertTrue(await asyncio.wait_for(waiter, TIMEOUT_S))

    async def test_time_in_a_suspended_machine_wakes_the_holder(self) -> None:
        lost = (await aio.Lock(self.session, "lock").acquire()).lost
        waiter = asyncio.create_task(lost.wait())
        await asyncio.sleep(0)
        table = self.session._table
        table.extend(_clock.now() + 1000)

        # Timers do not notice a suspend.
        with patch.object(table, "extend"), patch.object(_clock, "now", lambda now=_clock.now: now() + 1000):
            self.assertTrue(await asyncio.wait_for(waiter, TIMEOUT_S))

    async def test_async_work_takes_no_step_after_a_lapse_that_nobody_reported(self) -> None:
        stop = asyncio.Event()

        async def work(guard: aio.Guard) -> None:
            stop.set()
            self.assertTrue(guard.lost.is_set())
            with guard._table.mutex:
                guard._table._safe_until = 0
                await asyncio.sleep(0)
            self.fail("the work went on")

        self.assertIsNone(await aio.lead(self.client, "lock", work, ttl=60, stop=stop))

    async def test_a_timed_wait_sees_a_lapse_that_nobody_reported(self) -> None:
        lost = (await aio.Lock(self.session, "lock").acquire()).lost
        self.assertFalse(await lost.wait(0.01))
        timed, cancelled = (asyncio.create_task(lost.wait(timeout)) for timeout in (0, TIMEOUT_S))
        await asyncio.sleep(0)

        with self.session._table.mutex:  # Stops the session's threads.
            self.session._table._safe_until = 0
            self.assertTrue(cancelled.cancel())
            self.assertTrue(await timed)
        with self.assertRaises(asyncio.CancelledError):
            await cancelled

    async def test_lead_cancels_work_whose_own_timeout_expires_after_a_lapse(self) -> None:
        stop = asyncio.Event()

        async def work(guard: aio.Guard) -> None:
            stop.set()
            with guard._table.mutex, suppress(TimeoutError):
                guard._table._safe_until = 0
                async with asyncio.timeout(0):
                    await asyncio.Event().wait()
            self.fail("the work went on")

        with self.assertLogs("conclave"):
            self.assertIsNone(await aio.lead(self.client, "lock", work, ttl=60, stop=stop))

    async def test_async_lead_shares_locks_and_context_variables_with_its_work(self) -> None:
        outer = aio.Lock(self.session, "outer")
        variable: ContextVar[str] = ContextVar("variable")

        async def write() -> None:
            await outer.put("data", variable.get())

        async def work(_: aio.Guard) -> None:
            await write()
            variable.set("work")
            with self.assertRaises(RuntimeError):
                await asyncio.create_task(write())

        variable.set("caller")
        async with outer:
            await aio.lead(self.client, "first", lambda _: aio.lead(self.client, "second", work, ttl=60), ttl=60)
        self.assertEqual((get(self.client, "data"), variable.get()), (b"caller", "work"))

    async def test_the_caller_of_async_lead_can_catch_an_exit(self) -> None:
        for error in SystemExit(3), KeyboardInterrupt():
            with self.assertRaises(type(error)) as caught:
                await aio.lead(self.client, "lock", AsyncMock(side_effect=error), ttl=60)
            self.assertIs(caught.exception, error)
            self.assertIsNone(leader(self.client, "lock"))

    async def test_a_stopped_lead_raises_or_logs_a_failed_last_write(self) -> None:
        async def stop_with(error: Exception, *, is_async: bool) -> None:
            stop = asyncio.Event() if is_async else threading.Event()

            def work(_: object) -> None:
                stop.set()
                raise error

            if is_async:
                await aio.lead(self.client, "lock", AsyncMock(side_effect=work), ttl=60, stop=stop)
            else:
                lead(self.client, "lock", work, ttl=60, stop=stop)

        errors = [UnavailableError("not saved"), AlarmError("not saved")]
        group = ExceptionGroup("tasks", errors)
        for error, is_async in *product(errors, (False, True)), (group, True):
            with self.assertLogs("conclave") as logs:
                await stop_with(error, is_async=is_async)
            self.assertIn("not saved", "".join(logs.output))
        with self.assertRaises(ExceptionGroup):
            await stop_with(group, is_async=False)

    def test_under_gevent(self) -> None:
        script = Path(__file__).with_name("under_gevent.py")
        for case, settings in ("GeventTest", {}), ("SubprocessTest", {"GRPC_ENABLE_FORK_SUPPORT": "0"}):
            subprocess.run([sys.executable, script, case], env=os.environ | settings, check=True, timeout=2 * TIMEOUT_S)

    def test_only_reads_and_large_writes_need_a_second_connection(self) -> None:
        with Registration(self.client, "web", Instance("a:1"), ttl=60):
            self.writer.put("small", "")
        self.assertIsNone(self.client._bulk_router._current)

        with patch.object(Connection, "record_response", autospec=True) as responses:
            self.writer.put("large", bytes(100_000))
            get(self.client, "large")
        used = [call.args[0] for call in responses.call_args_list]
        self.assertGreaterEqual(sum(connection is not self.session._stream.connection for connection in used), 2)

    def test_overlapping_use_waits_or_raises(self) -> None:
        with self.lock.acquire() as guard:
            for misuse in self.lock.acquire, self.lock.__enter__, guard.__enter__:
                self.assertRaises(RuntimeError, misuse)
            for misuse in self.lock.release, guard.__enter__:
                self.assertIsInstance(self.pool.submit(misuse).exception(), RuntimeError)
            self.assertIsInstance(self.pool.submit(self.lock.acquire, 0).exception(), HeldError)
            self.assertTrue(guard.protected)
        self.assertRaises(RuntimeError, self.lock.release)
        self.assertRaises(RuntimeError, guard.put, "data", "")

    def test_a_block_takes_over_the_acquisition_of_its_thread(self) -> None:
        token = self.lock.acquire(5).token
        with self.lock:
            self.assertEqual(self.lock.token, token)
            self.assertRaises(ValueError, self.lock.write, {})
        self.assertEqual(self.lock.token, 0)

    def test_a_guard_still_works_as_the_lock_of_version_0_1(self) -> None:
        guard = self.lock.acquire(None)
        self.assertEqual((guard.key, guard.token), (self.lock.key, self.lock.token))
        self.pool.submit(self.lock.release).result()
        self.assertEqual(guard.token, 0)
        with guard:
            guard.release()
            guard.acquire()
        self.assertIsNone(leader(self.client, "lock"))

    def test_cancel_ends_a_wait_and_spares_a_block(self) -> None:
        with self.lock:
            waiter = self.pool.submit(self.lock.acquire)
            self.wait_for_keys("lock", 2)
            self.lock.cancel()
            self.assertIsInstance(waiter.exception(), CancelledError)
            self.wait_for_keys("lock", 1)
            self.assertTrue(self.lock.protected)

    def test_cancel_spares_an_earlier_holder(self) -> None:
        guard = self.lock.acquire()
        waiter = self.pool.submit(self.lock.acquire)
        self.wait_for_keys("lock", 2)
        self.lock.cancel()
        self.assertIsInstance(waiter.exception(), CancelledError)
        self.assertTrue(guard.protected)

    def test_a_refused_thread_cannot_act_as_the_holder(self) -> None:
        guard = self.pool.submit(self.lock.acquire).result()
        self.assertRaises(HeldError, self.lock.acquire, 0)
        self.assertFalse(self.lock.protected)
        self.assertRaises(RuntimeError, self.lock.put, "data", "")
        self.assertRaises(RuntimeError, self.lock.release)
        self.assertTrue(guard.protected)

    async def test_a_refused_task_cannot_release_the_lock_of_a_fellow_waiter(self) -> None:
        shared = aio.Lock(self.session, "writer")

        async def wait_in_own_task() -> aio.Guard:
            return await shared.acquire()

        waiter = asyncio.create_task(wait_in_own_task())
        await asyncio.sleep(0)
        with self.assertRaises(HeldError):
            await shared.acquire(0)
        self.writer.release()
        guard = await waiter

        self.assertEqual(shared.token, 0)
        self.assertRaises(RuntimeError, shared.release)
        await guard.put("key", "still held")

    async def test_a_task_that_failed_earlier_cannot_release_a_later_holder(self) -> None:
        shared = aio.Lock(self.session, "writer")

        async def acquire_in_own_task() -> aio.Guard:
            return await shared.acquire()

        with self.assertRaises(HeldError):
            await shared.acquire(0)
        self.writer.release()
        guard = await asyncio.create_task(acquire_in_own_task())

        self.assertEqual(shared.token, 0)
        self.assertRaises(RuntimeError, shared.release)
        await guard.put("key", "still held")

    async def test_a_lost_holder_keeps_its_turn_until_it_releases(self) -> None:
        lock = aio.Lock(self.session, "lock")
        await asyncio.create_task(lock.acquire())
        await lock.write({lock.key: None})
        await lock.lost.wait()

        async def contend(timeout: float | None) -> aio.Guard:
            return await lock.acquire(timeout)

        successor = asyncio.create_task(contend(None))
        for timeout in 0, 0.2:
            with self.assertRaises(ConclaveError):
                await asyncio.create_task(contend(timeout))
        self.assertFalse(successor.done())
        await lock.release()
        self.assertTrue((await successor).protected)

    def test_a_former_holder_cannot_act_as_its_successor(self) -> None:
        self.lock.acquire()
        self.lock.cancel()
        successor = self.pool.submit(self.lock.acquire).result()
        self.assertEqual((self.lock.token, self.lock.protected, self.lock.lost.is_set()), (0, False, True))
        self.assertRaises(RuntimeError, self.lock.put, "data", "stale")
        self.assertRaises(RuntimeError, self.lock.release)
        self.assertTrue(successor.protected)

    def test_a_thread_that_outlives_its_block_cannot_write(self) -> None:
        with self.lock as old:
            self.pool.submit(old.put, "data", "first").result()
        with self.lock:
            self.assertEqual((old.token, old.protected, old.lost.is_set()), (0, False, True))
            for lock in old, self.lock:
                self.assertIsInstance(self.pool.submit(lock.put, "data", "stale").exception(), RuntimeError)

    async def test_a_task_that_outlives_its_block_cannot_write(self) -> None:
        async def work(lock: aio.Lock) -> None:
            await lock.put("data", "")

        shared = aio.Lock(self.session, "lock")
        async with shared as old:
            await asyncio.gather(work(old), shared.put("data", ""))
            delayed = shared.put("data", "stale")
        async with shared:
            for write, error in (work(old), RuntimeError), (work(shared), RuntimeError), (delayed, LostError):
                with self.assertRaises(error):
                    await asyncio.create_task(write)

    def test_a_block_releases_what_it_acquired_again(self) -> None:
        for enters_guard, uses_guard in product((False, True), repeat=2):
            with self.lock.acquire() if enters_guard else self.lock as guard:
                used = guard if uses_guard else self.lock
                used.release()
                used.acquire()
                used.put("data", "")
            self.assertIsNone(leader(self.client, "lock"))

    async def test_an_async_block_takes_over_and_releases_what_it_acquired_again(self) -> None:
        lock = aio.Lock(self.session, "lock")
        for enters_guard, uses_guard in product((False, True), repeat=2):
            granted = await asyncio.wait_for(lock.acquire(), TIMEOUT_S)
            async with asyncio.timeout(TIMEOUT_S), granted if enters_guard else lock as guard:
                self.assertEqual(guard.token, granted.token)
                used = guard if uses_guard else lock
                await asyncio.wait_for(used.release(), TIMEOUT_S)
                await used.acquire()
            self.assertIsNone(await aio.leader(self.client, "lock"))

    def test_a_forbidden_lock_is_denied(self) -> None:
        table = self.session._table
        refusal = LockEvent(state=LockEvent.REJECTED, code=grpc.StatusCode.PERMISSION_DENIED.value[0])
        with patch.object(table, "acquire", lambda entry: table._apply(entry, refusal)):
            self.assertRaises(DeniedError, self.lock.acquire)

    def test_a_watch_reports_a_change_that_its_reader_also_made(self) -> None:
        self.writer.put("web/a:1", encode(Instance("a:1")))
        with watch_instances(self.client, "web") as watch:
            watch.next(TIMEOUT_S).pop()
            self.writer.write({"web/a:1": None})
            self.assertEqual(watch.next(TIMEOUT_S), [])

    def test_an_outage_is_not_reported_as_a_held_lock(self) -> None:
        self.client._router._endpoints = [Endpoint(ENDPOINTS.split(",")[0], has_tls=False)]  # The dead member.
        self.client._timeout = 0.1
        self.session._stream.close()
        for timeout in 0, 0.1:
            self.assertRaises(UnavailableError, self.lock.acquire, timeout)

    def test_a_watch_follows_the_leader_until_it_is_closed(self) -> None:
        with watch_leader(self.client, "lock") as leaders:
            self.assertIsNone(next(leaders))
            self.assertRaises(TimeoutError, leaders.next, 0)
            with self.lock:
                self.assertEqual(leaders.next(TIMEOUT_S), b"one")
            self.assertIsNone(leaders.next(TIMEOUT_S))
            leaders._mirror._cancel()  # Breaks the stream.
            with self.lock:
                self.assertEqual(leaders.next(TIMEOUT_S), b"one")
        self.assertEqual(list(leaders), [])

    def test_an_updated_registration_is_restored(self) -> None:
        instance = Instance("a:1", weight=3, labels={"version": "2"})
        with self.assertLogs("conclave") as logs, Registration(self.client, "py/web", instance, ttl=60) as registration:
            self.assertIn("service expose", logs.output[0])
            with watch_instances(self.client, "py/web") as watch:
                self.assertEqual(next(watch).pop(), instance)
                self.assertRaises(TimeoutError, watch.next, 0)  # The reader's own change is no news.
            self.assertEqual(instances(self.client, "py"), [])
            registration.update(healthy=False)
            self.assertRaises(ValueError, registration.update, weight=-1)

            created = self.wait_for_keys("py/web", 1)
            self.writer.write({"py/web/a:1": None})
            created = self.wait_for_keys("py/web", 1, after=created)
            registration._session.close()
            self.wait_for_keys("py/web", 1, after=created)
            self.assertEqual(instances(self.client, "py/web"), [replace(instance, healthy=False)])
        self.assertEqual(instances(self.client, "py/web"), [])
        self.assertRaises(RuntimeError, registration.update, healthy=True)

    def test_workers_share_an_address_and_are_no_leader(self) -> None:
        instance = Instance("http://a:1/x")
        oldest, middle, newest = (Registration(self.client, "web", instance, ttl=60) for _ in range(3))
        newest.update(healthy=False)
        self.assertIsNone(leader(self.client, "web"))
        for worker in newest, oldest:
            self.assertEqual(instances(self.client, "web"), [instance])
            worker.close()
        self.assertEqual(instances(self.client, "web"), [instance])

        with Watch(self.client, self.client._children("web"), lambda kvs: [kv.key for kv in kvs]) as keys:
            while keys.next(TIMEOUT_S) != [middle._key]:
                pass
        middle.close()
        self.assertEqual(instances(self.client, "web"), [])

    def test_lead_rejoins_after_a_loss_and_returns_the_result(self) -> None:
        losses = [lambda guard: guard.write({guard.key: None}), lambda guard: guard._table.end("it expired")]

        def work(guard: Guard) -> bytes | None:
            if not losses:
                return leader(self.client, "lock")
            losses.pop()(guard)
            self.assertTrue(guard.lost.wait(TIMEOUT_S))
            return b"lost"

        with self.assertLogs("conclave"):
            self.assertEqual(lead(self.client, "lock", work, value=b"one", ttl=60), b"one")
        self.assertRaises(KeyError, lead, self.client, "lock", Mock(side_effect=KeyError), ttl=60)
        self.assertIsNone(leader(self.client, "lock"))

    async def test_lead_rejoins_if_the_work_reports_an_interruption_as_its_own_error(self) -> None:
        def after_a_loss(guard) -> None:
            guard._table.end("it expired")
            raise KeyError("stale token")

        def with_a_cause(guard) -> None:
            raise KeyError("not saved") from OutdatedLoginError("refused")

        def without_a_cause(guard) -> None:
            try:
                raise OutdatedLoginError("refused")
            except DeniedError:
                raise RuntimeError("not saved")

        def in_a_group(guard) -> None:
            raise ExceptionGroup("tasks", [UnavailableError("no member responded")])

        def work(guard) -> str:
            return failures.pop()(guard) if failures else "done"

        async def async_work(guard) -> str:
            return work(guard)

        self.enterContext(patch("conclave._lead.MAX_REJOIN_PAUSE_S", 0.01))
        with self.assertLogs("conclave") as logs:
            failures = [after_a_loss, with_a_cause, without_a_cause, in_a_group]
            self.assertEqual(lead(self.client, "lock", work, ttl=60), "done")
        self.assertIn("stale token", "".join(logs.output))
        failures = [after_a_loss, with_a_cause, without_a_cause, in_a_group]
        with self.assertLogs("conclave"):
            self.assertEqual(await aio.lead(self.client, "lock", async_work, ttl=60), "done")
        self.assertRaises(TypeError, lead, self.client, "lock", async_work)

    async def test_lead_raises_a_bug_that_comes_with_an_interruption(self) -> None:
        in_a_handler = NameError("typo")
        in_a_handler.__context__ = LostError("lost")
        in_a_group = ExceptionGroup("tasks", [UnavailableError("outage"), ExceptionGroup("inner", [KeyError("bug")])])
        for bug in in_a_handler, in_a_group:
            self.assertRaises(type(bug), lead, self.client, "lock", Mock(side_effect=[bug, "hidden"]), ttl=60)
            with self.assertRaises(type(bug)), self.assertLogs("conclave", "ERROR"):
                await aio.lead(self.client, "lock", AsyncMock(side_effect=[bug, "hidden"]), ttl=60)

    async def test_a_task_group_does_not_swallow_the_cancellation_of_lead(self) -> None:
        async def fail_in_clean_up() -> None:
            try:
                candidate.cancel()
                await asyncio.Event().wait()
            finally:
                raise UnavailableError("not saved")

        async def work(guard: aio.Guard) -> None:
            terms.append(guard.token)
            self.assertEqual(len(terms), 1)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fail_in_clean_up())

        terms: list[int] = []
        candidate = asyncio.create_task(aio.lead(self.client, "lock", work, ttl=60))
        await asyncio.wait([candidate], timeout=TIMEOUT_S)
        self.assertTrue(candidate.cancelled())

    async def test_async_lead_cancels_its_work_and_resigns_after_the_clean_up(self) -> None:
        terms: asyncio.Queue[aio.Guard] = asyncio.Queue()
        leaders_at_clean_up = []

        async def work(guard: aio.Guard) -> None:
            terms.put_nowait(guard)
            try:
                await asyncio.Event().wait()
            finally:
                leaders_at_clean_up.append(await aio.leader(self.client, "lock"))

        task = asyncio.create_task(aio.lead(self.client, "lock", work, value=b"one", ttl=60))
        async with asyncio.timeout(TIMEOUT_S):
            self.writer.write({(await terms.get()).key: None})
            await terms.get()
            task.cancel()
            await asyncio.wait([task])
        self.assertTrue(task.cancelled())
        self.assertEqual(leaders_at_clean_up, [None, b"one"])
        self.assertIsNone(leader(self.client, "lock"))

    def test_a_stopped_leader_can_write_until_its_work_returns(self) -> None:
        stop = threading.Event()

        def work(guard: Guard) -> str:
            stop.set()
            self.assertTrue(guard.lost.wait(TIMEOUT_S))
            guard.put("checkpoint", "7")
            return "saved"

        self.assertEqual(lead(self.client, "lock", work, ttl=60, stop=stop), "saved")
        self.assertIsNone(lead(self.client, "lock", work, stop=stop))
        self.assertRaises(TypeError, lead, self.client, "lock", work, stop=asyncio.Event())

    async def test_a_stopped_async_leader_is_still_cancelled_by_a_loss(self) -> None:
        stop = asyncio.Event()

        async def work(guard: aio.Guard) -> None:
            stop.set()
            await guard.lost.wait()
            await guard.write({guard.key: None, b"checkpoint": "7"})
            await asyncio.Event().wait()

        self.assertIsNone(await asyncio.wait_for(aio.lead(self.client, "lock", work, ttl=60, stop=stop), TIMEOUT_S))
        self.assertEqual(get(self.client, "checkpoint"), b"7")

    def test_a_prefix_has_exactly_its_keys(self) -> None:
        for key in b"a", b"a\xff\xff", b"b":
            put(self.client, key, "1")
        self.assertEqual(list(get_prefix(self.client, "")), [b"a", b"a\xff\xff", b"b", self.writer.key])
        with watch_prefix(self.client, b"a\xff") as values:
            self.assertEqual(values.next(TIMEOUT_S), {b"a\xff\xff": b"1"})
            delete(self.client, b"a\xff\xff")
            self.assertEqual(values.next(TIMEOUT_S), {})
        self.assertRaisesRegex(TypeError, "not int", put, self.client, "a", 1)
        self.assertRaisesRegex(ValueError, "empty", delete, self.client, "")

    async def test_a_watch_tells_an_empty_value_from_a_deleted_key(self) -> None:
        async with asyncio.timeout(TIMEOUT_S), aio.watch(self.client, "key") as values:
            self.assertIsNone(await anext(values))
            await aio.put(self.client, "key", "")
            self.assertEqual(await anext(values), b"")
            self.assertEqual(await aio.get_prefix(self.client, "k"), {b"key": b""})
            await aio.delete(self.client, "key")
            self.assertIsNone(await anext(values))

    def test_records_are_validated_and_read_field_by_field(self) -> None:
        for address in RECORDS["valid_addresses"]:
            self.assertEqual(json.loads(encode(Instance(address)))["Addr"], address)
        self.assertIsNone(json.loads(encode(Instance("a:1")))["Metadata"])
        for address in RECORDS["unspecified_addresses"]:
            self.assertRaisesRegex(ValueError, "own address", encode, Instance(address))
        odd = [{"labels": {"v": 2}}, {"zone": None}, {"weight": 0.5}, {"healthy": "no"}, {"zone": "z" * 65536}]
        for fields in odd + [{"address": address} for address in RECORDS["invalid_addresses"]]:
            with self.subTest(fields):
                self.assertRaises(ValueError, Registration, self.client, "web", replace(Instance("a:1"), **fields))
        for case in RECORDS["metadata"]:
            self.writer.put("web/a:1", "\ufeff" + json.dumps({"Addr": "a:1", "Metadata": case.pop("stored")}))
            self.assertEqual(instances(self.client, "web"), [Instance("a:1", **case)])

    def test_a_service_may_exceed_a_page_and_four_mebibytes(self) -> None:
        expected = [Instance(f"a:{port}", zone="z" * 20_000) for port in range(100, 400)]
        for start in range(0, len(expected), 50):
            self.writer.write({f"web/{each.address}": encode(each) for each in expected[start : start + 50]})
        self.assertTrue(instances(self.client, "web") == expected)

    def test_stale_token_is_renewed(self) -> None:
        self.client._token = "stale.1"
        self.assertIsNone(leader(self.client, "none"))

    def test_errors_name_their_cause(self) -> None:
        self.assertRaisesRegex(ValueError, "HOST:PORT", Client, "localhost")
        self.assertRaisesRegex(ValueError, "ttl", Session, self.client, ttl=0)
        self.assertRaisesRegex(ConclaveError, "limit", Lock(self.session, "large", value=bytes(4 << 20)).acquire)
        with Client(ENDPOINTS, user="root", password="wrong", timeout=TIMEOUT_S) as client:
            self.assertRaisesRegex(ConclaveError, "authentication failed", Session, client)
            self.assertRaisesRegex(ConclaveError, "authentication failed", next, watch_leader(client, "lock"))
        self.assertRaisesRegex(ConclaveError, "closed", leader, client, "lock")
        self.session.close()
        self.assertRaises(LostError, self.lock.acquire)

    async def test_asyncio_reports_leaders_losses_and_instances(self) -> None:
        async with aio.Session(self.client, ttl=60) as session, aio.watch_leader(self.client, "lock") as leaders:
            self.assertIsNone(await anext(leaders))
            with self.assertRaises(LostError):
                async with aio.Lock(session, "lock", value=b"two") as lock:
                    self.assertEqual(await anext(leaders), b"two")
                    await lock.write({lock.key: None})
                    await lock.lost.wait()
        self.assertEqual([value async for value in leaders], [])

        async with aio.Registration(self.client, "web", Instance("a:1"), ttl=60) as registration:
            await registration.update(weight=0)
            self.assertEqual(await anext(aio.watch_instances(self.client, "web")), [Instance("a:1", weight=0)])
        self.assertEqual(await aio.instances(self.client, "web"), [])

    async def test_a_cancelled_opening_is_closed(self) -> None:
        proceed = threading.Event()
        registration = aio.Registration(self.client, "web", Instance("a:1"), ttl=600)
        create = registration._create
        registration._create = lambda: (create(), proceed.wait())[0]
        opening = asyncio.ensure_future(registration)
        await asyncio.to_thread(self.wait_for_keys, "web", 1)
        opening.cancel()
        proceed.set()
        await asyncio.to_thread(self.wait_for_keys, "web", 0)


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
    """Gives calls in turn to three members, all played by one live member. Those in `silent` stop responding."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.silent: set[int] = set()
        # By method: the members that its next calls must get.
        self.planned: dict[str, list[int]] = {}
        self._channel = channel
        self._turns = count()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        method = details.method.rpartition("/")[2]
        member = (self.planned.get(method) or [next(self._turns) % 3 + 1]).pop()
        # A field that is appended to an encoded message replaces the earlier one.
        header = b"" if method in ("Check", "Run") else AnyResponse(header={"member_id": member}).SerializeToString()

        def relay(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            ended = threading.Event()
            context.add_callback(ended.set)
            if member not in self.silent:
                call = self._channel.stream_stream(details.method)(requests, metadata=details.invocation_metadata)
                context.add_callback(call.cancel)
                with suppress(grpc.RpcError):
                    yield from (response + header for response in call if member not in self.silent)
            if member in self.silent and context.is_active():
                ended.wait(TIMEOUT_S)

        return grpc.stream_stream_rpc_method_handler(relay)


def serve(test: unittest.TestCase, handler: grpc.GenericRpcHandler) -> str:
    server = grpc.server(ThreadPoolExecutor(64), [handler])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    test.addCleanup(server.stop, None)
    return f"127.0.0.1:{port}"


class FailoverTest(unittest.TestCase):
    def connect(self, endpoints: str) -> Client:
        return self.enterContext(Client(endpoints, user="root", password="secret", timeout=TIMEOUT_S))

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
            with Registration(client, name, Instance("b:1"), ttl=60), Lock(session, f"{name}-new"):
                self.assertEqual(len(found.next(TIMEOUT_S)), 2)
                self.assertFalse(guard.lost.is_set())
                balancer.silent.clear()

    def test_a_call_leaves_a_silent_member_that_its_balancer_no_longer_uses(self) -> None:
        balancer = GrpcBalancer(self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2])))
        client = self.connect(serve(self, balancer))
        balancer.planned = {"Txn": [4]}
        balancer.silent.add(4)
        with patch("conclave._overdue._IDENTIFY_AFTER_S", 0), patch("conclave._overdue.MAX_ATTEMPT_TIMEOUT_S", 1000):
            put(client, key := uuid.uuid4().hex, "arrived")
        self.assertEqual(get(client, key), b"arrived")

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
        with patch.object(reader, "_list", wraps=reader._list) as listing:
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
            connection = client._router.connect(TIMEOUT_S)
            balancer.overload()
            Lock(session, uuid.uuid4().hex).acquire(TIMEOUT_S)
            self.assertIs(client._router.connect(TIMEOUT_S), connection)

    def test_all_names_are_looked_up_before_a_member_fails(self) -> None:
        port = self.enterContext(Balancer()).port
        client = self.connect(f"127.0.0.1:{port},spare.test:{port}")
        looked_up = threading.Event()
        client._router._endpoints[1]._look_up = looked_up.set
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
            token = client._token
            client._renew_token_at = 0
            deadline = time.monotonic() + TIMEOUT_S
            while client._token == token:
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
        client._token = None
        with self.assertLogs("conclave"):
            self.assertIsNone(get(client, name))  # The file is merely ahead of the cluster.

        client._accepted_password = "also outdated"
        client._token = None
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


class ScriptedMember(grpc.GenericRpcHandler):
    """Passes probes, and calls `respond` before it gives any other call an empty response."""

    def __init__(self, respond: Callable[[str, grpc.ServicerContext], None]) -> None:
        self._respond = respond

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        method = details.method.rpartition("/")[2]

        def serve(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            if method != "Check":
                self._respond(method, context)
            status = LockSessionResponse(status={"session": 1, "safe_ms": 30_000})
            for _ in requests:
                yield status.SerializeToString() if method == "Run" else b""

        return grpc.stream_stream_rpc_method_handler(serve)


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
        connection = self.client_of(Mock())._router.connect(TIMEOUT_S)
        with patch("conclave._transfer._clock") as clock, ExitStack() as writes:
            clock.now.return_value = 0
            *_, is_uploading = [writes.enter_context(_upload(connection, 15_000)) for _ in range(64)]
            for now, heard_at, expected in (40, 39, True), (40, 38, False), (70, 69, False):
                clock.now.return_value = now
                connection.heard_at[1] = heard_at
                self.assertEqual(is_uploading(), expected)
        self.assertEqual(connection.writes.bytes, 0)

    def test_a_backlog_excuses_no_silence_on_a_link_that_was_fast(self) -> None:
        connection = self.client_of(Mock())._router.connect(TIMEOUT_S)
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
        client._router.connect(TIMEOUT_S)
        with ThreadPoolExecutor() as pool:
            for call in pool.submit(get, client, "key"), pool.submit(put, client, "key", bytes(100_000)):
                self.assertRaisesRegex(UnavailableError, "raise `timeout`", call.result)

    def test_each_repeated_listing_of_a_watch_gets_more_time(self) -> None:
        client = self.client_of(Mock(), timeout=200)
        outcomes = [([], 1), *[UnavailableError("too slow")] * 3, DeniedError("the end")]
        with (
            patch.object(client, "_list", side_effect=outcomes) as listing,
            patch.object(client, "_retry"),  # Each watch ends at once.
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
            registration = self.enterContext(Registration(self.client_of(Mock()), "web", Instance("app.test:1")))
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
        client._timeout = TIMEOUT_S
        self.assertIsNone(get(client, "key"))
        self.assertEqual([call.args[0] for call in respond.call_args_list], ["Authenticate", "Range"])


class TokenFileTest(unittest.TestCase):
    """The lock conformance suite has the cases with real members and signed tokens."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(TemporaryDirectory()))
        self.file = self.directory / "token"
        self.sent: list[str] = []

    def renew(self, content: bytes) -> None:
        """Replace the file as a kubelet does."""
        target = self.directory / uuid.uuid4().hex
        target.write_bytes(content)
        (self.directory / "link").symlink_to(target)
        (self.directory / "link").replace(self.file)

    def client_of(self, *accepted_by_member: set[str]) -> Client:
        def respond(accepted: set[str], _: str, context: grpc.ServicerContext) -> None:
            token = dict(context.invocation_metadata())["token"]
            self.sent.append(token)
            if token not in accepted:
                context.abort(grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token")

        endpoints = [serve(self, ScriptedMember(partial(respond, accepted))) for accepted in accepted_by_member]
        return self.enterContext(Client(endpoints, token_file=self.file, timeout=TIMEOUT_S))

    def test_each_call_sends_the_newest_usable_token(self) -> None:
        self.renew(b"one")
        client = self.client_of({"one", "two"})
        for content, expected in (b"one\n", "one"), ("\ufefftwo\r\n".encode(), "two"), (b"", "two"):
            self.renew(content)
            get(client, "key")
            self.assertEqual(self.sent[-1], expected)
        self.file.unlink()
        self.assertIsNone(get(client, "key"))

    def test_an_earlier_token_or_another_member_bridges_a_late_key(self) -> None:
        self.renew(b"one")
        accepted = [{"one"}, {"one"}]
        client = self.client_of(*accepted)
        with self.assertLogs("conclave"):
            for content in b"two", b"three":
                self.renew(content)
                get(client, "key")
                self.assertEqual(self.sent[-1], "one")

            for informed in accepted:
                for tokens in accepted:
                    tokens.clear()
                informed.add("three")
                get(client, "key")
                self.assertEqual(self.sent[-1], "three")

    def test_errors_name_the_file_but_not_the_token(self) -> None:
        self.assertRaises(FileNotFoundError, self.client_of, set())
        for content, cause in (b"\n", "no token"), (b"a" * 9000, "larger"), ("a".encode("utf-16"), "ASCII"):
            self.renew(content)
            self.assertRaisesRegex(OSError, cause, self.client_of, set())
        self.assertRaisesRegex(ValueError, "either", Client, ENDPOINTS, user="root", token_file=self.file)

        self.renew(b"confidential")
        client = self.client_of(set())
        client._router.connect(TIMEOUT_S)
        client._timeout = 0
        with self.assertLogs("conclave") as logs, self.assertRaisesRegex(DeniedError, "invalid auth token") as denial:
            get(client, "key")
        self.assertIn(f"login failed with the token in {self.file}", logs.output[0])
        self.assertNotIn("confidential", f"{logs.output} {denial.exception}")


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


if __name__ == "__main__":
    unittest.main()
