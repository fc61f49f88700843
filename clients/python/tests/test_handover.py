"""How `lead` follows an administrator's handover, on threads and with asyncio."""

import asyncio
import json
import threading
from base64 import b64encode
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock, patch
from urllib.request import Request, urlopen

from support import ENDPOINTS, TIMEOUT_S, SessionTestCase

from conclave import Client, Guard, aio, get, lead
from conclave._table import LockTable
from conclave.v1.lock_session_pb2 import LockEvent, LockSessionResponse

MEMBER = ENDPOINTS.split(",")[1]


def call_console(method: str, token: str = "", **request: object) -> str:
    headers = {"x-conclave-console": "1", "authorization": token}
    with urlopen(Request(f"{MEMBER}/ui/api/{method}", json.dumps(request).encode(), headers), timeout=TIMEOUT_S) as body:
        return body.read().decode()


def ask(guard: Guard | aio.Guard, state: int = LockEvent.HELD, offset: int = 0) -> None:
    """Deliver a request to leave, as the member would."""
    response = LockSessionResponse(leave={"id": guard._guarded.request.id + offset, "state": state})
    with guard._table.mutex:
        guard._table.handle(guard._table._stream, response)


class HandoverTest(SessionTestCase):
    def setUp(self) -> None:
        super().setUp()
        namespace = self.client._core.namespace.decode()
        client = Client(MEMBER, user="root", password="secret", timeout=TIMEOUT_S, namespace=namespace)
        self.client = self.enterContext(client)
        self.name = b64encode(f"{namespace}lock".encode()).decode()

    async def until[T](self, condition: Callable[[], T]) -> T:
        async with asyncio.timeout(TIMEOUT_S):
            while not (result := await asyncio.to_thread(condition)):
                await asyncio.sleep(0.02)
        return result

    async def await_queue(self, *values: bytes) -> list[int]:
        def tokens() -> list[int]:
            keys, _ = self.client._core.list_range(*self.client._core.children("lock"))
            keys.sort(key=lambda kv: kv.create_revision)
            return [kv.create_revision for kv in keys] if tuple(kv.value for kv in keys) == values else []

        return await self.until(tokens)

    async def await_response(self, method: str, expected: str, **request: object) -> None:
        token = json.loads(call_console("Authenticate", name="root", password="secret"))["token"]
        await self.until(lambda: f'"{expected}"' in call_console(method, token, name=self.name, **request))

    def join_on_thread(self, value: bytes, work: Callable[[Guard], object]) -> None:
        stop = threading.Event()
        candidate = self.pool.submit(lead, self.client, "lock", work, value=value, ttl=60, stop=stop)
        self.addCleanup(candidate.result, TIMEOUT_S)
        self.addCleanup(stop.set)

    def join_as_task(self, value: bytes, work: Callable, stop: asyncio.Event | None = None) -> None:
        task = asyncio.create_task(aio.lead(self.client, "lock", work, value=value, ttl=60, stop=stop))
        self.addAsyncCleanup(asyncio.wait, [task])
        self.addCleanup(task.cancel)

    async def test_each_kind_of_leader_finishes_its_work_and_each_kind_of_waiter_rejoins(self) -> None:
        steps: list[str] = []
        may_end = threading.Event()
        self.addCleanup(may_end.set)

        def finish(guard: Guard | aio.Guard, name: str) -> None:
            steps.append(f"{name} was told")
            may_end.wait(TIMEOUT_S)
            guard._write(guard._guarded, {"checkpoint": name})

        def on_thread(guard: Guard) -> None:
            steps.append("thread began")
            guard.lost.wait()
            finish(guard, "thread")

        async def with_stop(guard: aio.Guard) -> None:
            steps.append("stop began")
            await guard.lost.wait()
            await asyncio.to_thread(finish, guard, "stop")

        async def without_stop(guard: aio.Guard) -> None:
            steps.append("plain began")
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.to_thread(finish, guard, "plain")

        async def hand_over(holder: str, skipped: str, chosen: str) -> None:
            names = [name.encode() for name in (holder, skipped, chosen)]
            tokens = await self.await_queue(*names)
            request = {"holder_token": tokens[0], "successor_token": tokens[2]}
            await self.until(lambda: steps == [f"{holder} began"])
            may_end.clear()
            await self.await_response("HandOver", "ASKED_HOLDER", **request)
            await self.until(lambda: len(steps) > 1)
            await self.await_queue(names[0], names[2], names[1])
            await self.await_response("HandOver", "ASKED_HOLDER", **request)
            self.assertEqual(steps, [f"{holder} began", f"{holder} was told"])

            steps.clear()
            may_end.set()
            await self.await_response("HandOver", "DONE", **request)
            self.assertEqual(get(self.client, "checkpoint"), names[0])
            await self.await_queue(names[2], names[1], names[0])

        with self.assertNoLogs("conclave", "WARNING"):
            self.join_on_thread(b"thread", on_thread)
            await self.await_queue(b"thread")
            self.join_as_task(b"stop", with_stop, asyncio.Event())
            await self.await_queue(b"thread", b"stop")
            self.join_as_task(b"plain", without_stop)
            await hand_over("thread", "stop", "plain")
            await self.await_response("Timeline", "HANDED_OVER")

            # Move the thread to the middle of the queue, by a handover to the first waiter.
            tokens = await self.await_queue(b"plain", b"stop", b"thread")
            await self.until(lambda: steps == ["plain began"])
            await self.await_response("HandOver", "DONE", holder_token=tokens[0], successor_token=tokens[1])
            await self.until(lambda: steps == ["plain began", "plain was told", "stop began"])
            self.assertEqual(get(self.client, "checkpoint"), b"plain")
            del steps[:2]
            await hand_over("stop", "thread", "plain")

    async def test_a_granted_waiter_ignores_a_request_for_a_waiter(self) -> None:
        def work(guard: Guard | aio.Guard) -> None:
            if not told:
                ask(guard, LockEvent.WAITING)
                ask(guard, LockEvent.HELD, offset=1)
            told.append(guard.lost.is_set())

        told: list[bool] = []
        lead(self.client, "lock", work, ttl=60)
        self.assertEqual(told, [False])
        told.clear()
        await aio.lead(self.client, "lock", AsyncMock(side_effect=work), ttl=60)
        self.assertEqual(told, [False])

    async def test_a_waiter_that_was_asked_to_leave_starts_no_work(self) -> None:
        apply = LockTable._apply

        def ask_before_the_grant(table: LockTable, entry, event: LockEvent) -> None:
            if event.state == LockEvent.HELD and not asked:
                asked.append(event.token)
                apply(table, entry, LockEvent(id=event.id, state=LockEvent.WAITING))
                table.handle(table._stream, LockSessionResponse(leave={"id": event.id, "state": LockEvent.WAITING}))
            apply(table, entry, event)

        with patch.object(LockTable, "_apply", ask_before_the_grant):
            asked: list[int] = []
            work = Mock(side_effect=lambda guard: guard.token)
            self.assertGreater(lead(self.client, "lock", work, ttl=60), asked[0])
            asked.clear()
            self.assertGreater(await aio.lead(self.client, "lock", AsyncMock(side_effect=work), ttl=60), asked[0])
            self.assertEqual(work.call_count, 2)

    async def test_an_error_during_a_handover_is_logged_and_discarded(self) -> None:
        def work(guard: Guard | aio.Guard) -> str:
            if failures:
                ask(guard)
                raise failures.pop()
            return "second term"

        with self.assertLogs("conclave", "WARNING") as logs:
            failures = [KeyError("on a thread")]
            self.assertEqual(lead(self.client, "lock", work, ttl=60), "second term")
            failures = [KeyError("in a task")]
            self.assertEqual(await aio.lead(self.client, "lock", AsyncMock(side_effect=work), ttl=60), "second term")
        self.assertRegex("".join(logs.output), "(?s)during a handover.*on a thread.*during a handover.*in a task")

    async def test_a_stop_during_a_handover_returns_the_result(self) -> None:
        def work(guard: Guard | aio.Guard) -> bool:
            ask(guard)
            is_told = guard.lost.is_set()
            stop.set()
            return is_told

        stop = threading.Event()
        self.assertTrue(lead(self.client, "lock", work, ttl=60, stop=stop))
        stop = asyncio.Event()
        self.assertTrue(await aio.lead(self.client, "lock", AsyncMock(side_effect=work), ttl=60, stop=stop))

    async def test_a_handover_does_not_swallow_the_cancellation_of_lead(self) -> None:
        async def work(guard: aio.Guard) -> None:
            ask(guard)
            candidate.cancel()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                terms.append(guard.token)

        terms: list[int] = []
        candidate = asyncio.create_task(aio.lead(self.client, "lock", work, ttl=60))
        await asyncio.wait([candidate], timeout=TIMEOUT_S)
        self.assertEqual((candidate.cancelled(), len(terms)), (True, 1))

    async def test_a_handover_and_a_cancellation_leave_the_clean_up_alone_but_a_third_cause_ends_it(self) -> None:
        async def is_cleaned_up(*causes: str) -> bool:
            guards: asyncio.Queue[aio.Guard] = asyncio.Queue()
            is_cleaning, may_end, has_ended = asyncio.Event(), asyncio.Event(), asyncio.Event()

            async def work(guard: aio.Guard) -> None:
                guards.put_nowait(guard)
                try:
                    await asyncio.Event().wait()
                finally:
                    is_cleaning.set()
                    await may_end.wait()
                    has_ended.set()

            candidate = asyncio.create_task(aio.lead(self.client, "lock", work, ttl=60))
            guard = await guards.get()
            actions = {"ask": lambda: ask(guard), "cancel": candidate.cancel, "lose": guard._lost_signal().set}
            for cause in causes:
                actions[cause]()
                await is_cleaning.wait()
                await aio.leader(self.client, "lock")  # Lets the event loop deliver any cancellation.
            may_end.set()
            await asyncio.wait([candidate])
            self.assertTrue(candidate.cancelled(), causes)
            return has_ended.is_set()

        async with asyncio.timeout(TIMEOUT_S):
            self.assertTrue(await is_cleaned_up("ask", "cancel", "ask"))
            self.assertTrue(await is_cleaned_up("cancel", "ask"))
            self.assertFalse(await is_cleaned_up("ask", "cancel", "cancel"))
            self.assertFalse(await is_cleaned_up("ask", "cancel", "lose"))
