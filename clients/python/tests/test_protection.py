"""Heartbeats, and how a holder learns that its lock is unprotected."""

import asyncio
import time
from itertools import product
from unittest.mock import patch

from support import TIMEOUT_S, SessionTestCase

from conclave import (
    Lock,
    LostError,
    Session,
    _clock,
    aio,
    get,
)
from conclave._connection import Connection
from conclave._heartbeats import heartbeat_interval, heartbeat_wait
from conclave._stream import Stream


class ProtectionTest(SessionTestCase):
    def test_a_resting_client_sends_one_heartbeat_for_all_sessions_and_no_probe(self) -> None:
        sessions = [self.enterContext(Session(self.client)) for _ in range(10)]
        self.enterContext(self.watch_keys("lock")).next(TIMEOUT_S)
        send = self.enterContext(patch.object(Stream, "send", autospec=True, side_effect=Stream.send))
        probe = self.enterContext(
            patch.object(Connection, "start_probe", autospec=True, side_effect=Connection.start_probe)
        )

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

    def test_heartbeats_gather_on_a_grid_and_keep_their_rate(self) -> None:
        lateness = 0.0003
        for step, phase_ms in product([0, 0.03, -0.03, 3600.01, -3600.01], range(0, 1000, 7)):
            wall = 1_800_000_000 + phase_ms / 1000
            elapsed = 0.0
            for number in range(100):
                wait = heartbeat_wait(1, wall)
                self.assertTrue(0.9 <= wait <= 1, (wall, wait))
                elapsed += wait + lateness
                wall += wait + lateness + (step if number == 50 else 0)
            self.assertAlmostEqual(wall % 0.1, lateness, places=5)
            self.assertGreater(elapsed, 100 - 2 * 0.1)

    def test_a_slow_wall_clock_adds_almost_no_heartbeats(self) -> None:
        elapsed = 0.0
        for _ in range(1000):
            elapsed += heartbeat_wait(1, 1_800_000_000 + elapsed * 0.9999)
        self.assertGreater(elapsed, 995)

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
