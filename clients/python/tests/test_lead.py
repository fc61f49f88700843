"""How `lead` treats losses, stops and the errors of its work."""

import asyncio
import threading
from contextlib import suppress
from contextvars import ContextVar
from itertools import product
from unittest.mock import AsyncMock, Mock, patch

from support import TIMEOUT_S, SessionTestCase

from conclave import (
    AlarmError,
    DeniedError,
    Guard,
    LostError,
    Session,
    UnavailableError,
    aio,
    get,
    lead,
    leader,
)
from conclave._errors import OutdatedLoginError


class LeadTest(SessionTestCase):
    async def test_lead_revokes_the_session_that_it_could_not_close(self) -> None:
        revoke = Session._revoke
        attempted: set[int] = set()

        def fail_once(session: Session) -> None:
            if session.id in attempted:
                revoke(session)
            attempted.add(session.id)

        with patch.object(Session, "_revoke", fail_once), self.assertLogs("conclave"):
            terms = [LostError("an outage"), "second"]
            self.assertEqual(lead(self.client, "threads", Mock(side_effect=terms), ttl=3600), "second")
            self.assertEqual(await aio.lead(self.client, "tasks", AsyncMock(side_effect=terms), ttl=3600), "second")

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
