"""Cancels asyncio work when a signal is set, before the work can take another step."""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from ._threads import Signal

# For each task of `run_until`, the task that it stands in for.
_callers: dict[object, object] = {}


def acting_task() -> object:
    """Return the task on whose behalf the running code owns locks."""
    task = asyncio.current_task()
    return _callers.get(task, task)


def on_loop(loop: asyncio.AbstractEventLoop, action: Callable[[], object]) -> Callable[[], None]:
    """Return a function with which any thread can have `loop` call `action`."""

    def schedule() -> None:
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(action)

    return schedule


async def run_until[T](signal: Signal, work: Callable[[], Awaitable[T]], handover: Signal) -> T:
    """Await `work` in a task of its own, and cancel that once when the signal is set.

    The signal therefore never changes the caller's own count of cancellations.
    As with a plain `await`, the work shares the caller's locks, and hands back its context variables and any exception.

    `handover` cancels the work too. It counts as the caller's first cancellation, since a second one would abort the
    work's clean-up.
    """
    loop = asyncio.get_running_loop()
    checked = _CheckedWork(signal, work)
    try:
        with (
            signal.listening(on_loop(loop, checked.cancel_if_signalled)),
            handover.listening(on_loop(loop, checked.cancel_for_handover)),
        ):
            await _TaskEnd(checked.task, checked.cancel_for_caller)
        return checked.task.result()
    finally:
        if checked.task.done():  # Otherwise the garbage collector is closing this coroutine.
            for variable, value in checked.context.items():
                variable.set(value)
            if checked.exit:
                raise checked.exit from checked.exit.__cause__


class _TaskEnd(asyncio.Future[None]):
    """Completes with a task. If its waiter is cancelled, it calls `cancel_task` and goes on waiting."""

    def __init__(self, task: asyncio.Task[Any], cancel_task: Callable[[object], bool]) -> None:
        super().__init__()
        self._cancel_task = cancel_task
        task.add_done_callback(lambda _: self.set_result(None))

    def cancel(self, msg: object = None) -> bool:
        return self._cancel_task(msg)


class _CheckedWork[T]:
    """Looks at the signal whenever the work wakes. After a pause, its timers fire before the signal's listener runs."""

    def __init__(self, signal: Signal, work: Callable[[], Awaitable[T]]) -> None:
        self._signal = signal
        self._work = work
        self._has_cancelled = False
        self._is_told_to_end = False
        # A handover has cancelled the work, and the caller has not.
        self._skips_next_cancellation = False
        self.exit: SystemExit | KeyboardInterrupt | None = None
        self.context = copy_context()
        self.task = asyncio.create_task(self._run(acting_task()), context=self.context)

    def cancel_if_signalled(self) -> bool:
        if self._has_cancelled or not self._signal.is_set():
            return False
        self._has_cancelled = self._is_told_to_end = True
        return self.task.cancel()

    def cancel_for_handover(self) -> None:
        if not self._is_told_to_end:
            self._is_told_to_end = self._skips_next_cancellation = True
            self.task.cancel()

    def cancel_for_caller(self, message: object) -> bool:
        self._is_told_to_end = True
        if self._skips_next_cancellation and not self.task.done():
            self._skips_next_cancellation = False
            return True
        return self.task.cancel(message)

    async def _run(self, caller: object) -> T:
        # An eager task factory would run the work before `self.task` is assigned.
        await asyncio.sleep(0)
        _callers[self.task] = caller
        try:
            return await self
        except (SystemExit, KeyboardInterrupt) as error:
            # A task that ends with one of these stops the event loop before the caller can catch it.
            self.exit = error
            raise asyncio.CancelledError from None
        finally:
            del _callers[self.task]

    async def _call_work(self) -> T:
        return await self._work()

    def __await__(self) -> Generator[Any, None, T]:
        steps = self._call_work()
        thrown: BaseException | None = None
        while True:
            # Awaiting None lets the task deliver its cancellation.
            awaited = None
            if not self.cancel_if_signalled():
                try:
                    awaited = steps.send(None) if thrown is None else steps.throw(thrown)
                except StopIteration as end:
                    result: T = end.value
                    return result

            try:
                yield awaited
                thrown = None
            except BaseException as error:  # noqa: BLE001 (it is meant for the work)
                thrown = error
