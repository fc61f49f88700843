"""The early release and the early handover."""

import asyncio
from queue import SimpleQueue
from unittest.mock import patch

from support import TIMEOUT_S, SessionTestCase

from conclave import DeniedError, HeldError, Lock, LostError, Session, UnavailableError, aio
from conclave._stream import Stream
from conclave.v1.lock_session_pb2 import LockSessionRequest, ReleaseLock


class EarlyTest(SessionTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.releases: SimpleQueue[ReleaseLock] = SimpleQueue()
        self.drops_releases = False
        send = Stream.send

        def tap(stream: Stream, request: LockSessionRequest) -> None:
            if request.HasField("release"):
                self.releases.put(request.release)
            if not (request.HasField("release") and self.drops_releases):
                send(stream, request)

        self.enterContext(patch.object(Stream, "send", tap))

    def open(self, **options: bool) -> Session:
        return self.enterContext(Session(self.client, ttl=60, **options))

    def test_a_release_waits_for_its_confirmation_by_default(self) -> None:
        with self.lock as guard:
            pass
        self.assertTrue(guard._guarded.gone.is_set())

    def test_an_early_release_does_not_wait_and_close_completes_it(self) -> None:
        self.drops_releases = True
        session = self.open(early_release=True)

        def release_both_ways() -> None:
            Lock(session, "other").acquire().release()
            with Lock(session, "lock"):
                pass

        self.pool.submit(release_both_ways).result(TIMEOUT_S / 2)
        self.assertRaises(HeldError, self.lock.acquire, 0)
        session.close()
        self.lock.acquire(0)

    async def test_asyncio_has_both_options(self) -> None:
        self.drops_releases = True
        async with aio.Session(self.client, ttl=60, early_release=True, early_handover=True) as session:
            async with asyncio.timeout(TIMEOUT_S / 2):
                await (await aio.Lock(session, "other").acquire()).release()
                async with aio.Lock(session, "lock") as guard:
                    await guard.put("key", "value")
        self.assertEqual([self.releases.get_nowait().writes_completed for _ in range(2)], [True, True])

    def test_the_next_stream_completes_a_lost_early_release(self) -> None:
        self.drops_releases = True
        session = self.open(early_release=True)
        Lock(session, "lock").acquire().release()
        self.assertRaises(HeldError, self.lock.acquire, 0)

        self.drops_releases = False
        session._stream._deliver(ConnectionError("the member ended the stream"))
        self.lock.acquire(TIMEOUT_S)
        self.assertFalse(session.ended)

    def test_a_session_never_finds_its_own_early_release_in_the_way(self) -> None:
        lock = Lock(self.open(early_release=True, early_handover=True), "lock")
        tokens = []
        for timeout in [TIMEOUT_S, 0] * 10:
            with lock.acquire(timeout) as guard:
                tokens.append(guard.token)
        self.assertEqual(tokens, sorted(set(tokens)))

    def test_a_handover_is_early_only_on_request(self) -> None:
        for session, is_early in (self.session, False), (self.open(early_handover=True), True):
            with Lock(session, "lock") as guard:
                guard.put("key", "value")
            self.assertEqual(self.releases.get_nowait().writes_completed, is_early)

    def test_a_handover_is_not_early_after_a_write_without_a_result(self) -> None:
        lock = Lock(self.open(early_handover=True), "lock")
        for failure in UnavailableError, DeniedError:
            with lock as guard:
                with patch.object(self.client._core, "transact", side_effect=failure("no result")):
                    self.assertRaises(failure, guard.put, "key", "first")
                guard.put("key", "second")
            self.assertFalse(self.releases.get_nowait().writes_completed)

    def test_a_handover_is_not_early_during_a_write(self) -> None:
        guard = Lock(self.open(early_handover=True), "lock").acquire()
        with patch.object(self.client._core, "transact", side_effect=lambda *_: guard.release()):
            self.assertRaises(LostError, guard.put, "key", "value")
        self.assertFalse(self.releases.get_nowait().writes_completed)

    async def test_a_write_that_starts_after_an_early_handover_is_refused_while_the_key_remains(self) -> None:
        self.drops_releases = True
        guard = await aio.Lock(self.open(early_release=True, early_handover=True), "lock").acquire()
        write = guard.put("key", "value")
        await guard.release()
        with self.assertRaises(LostError):
            await write
