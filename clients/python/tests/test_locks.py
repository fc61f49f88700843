"""Which thread or task may use a lock, and how a wait ends."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from itertools import product
from unittest.mock import patch

import grpc
from support import ENDPOINTS, TIMEOUT_S, SessionTestCase

from conclave import (
    CancelledError,
    ConclaveError,
    DeniedError,
    HeldError,
    Lock,
    LostError,
    UnavailableError,
    aio,
    leader,
)
from conclave._connection import Endpoint
from conclave.v1.lock_session_pb2 import LockEvent


class LockTest(SessionTestCase):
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

    def test_an_outage_is_not_reported_as_a_held_lock(self) -> None:
        self.client._core.router._endpoints = [Endpoint(ENDPOINTS.split(",")[0], has_tls=False)]  # The dead member.
        self.client._core.timeout = 0.1
        self.session._stream.close()
        for timeout in 0, 0.1:
            self.assertRaises(UnavailableError, self.lock.acquire, timeout)
