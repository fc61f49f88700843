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


async def run_until[T](signal: Signal, work: Callable[[], Awaitable[T]]) -> T:
    """Await `work` in a task of its own, and cancel that once when the signal is set.

    The signal therefore never changes the caller's own count of cancellations.
    As with a plain `await`, the work shares the caller's locks, and hands back its context variables and any exception.
    """
    checked = _CheckedWork(signal, work)
    try:
        with signal.listening(on_loop(asyncio.get_running_loop(), checked.cancel_if_signalled)):
            return await checked.task
    finally:
        if checked.task.done():  # Otherwise the garbage collector is closing this coroutine.
            for variable, value in checked.context.items():
                variable.set(value)
            if checked.exit:
                raise checked.exit from checked.exit.__cause__


class _CheckedWork[T]:
    """Looks at the signal whenever the work wakes. After a pause, its timers fire before the signal's listener runs."""

    def __init__(self, signal: Signal, work: Callable[[], Awaitable[T]]) -> None:
        self._signal = signal
        self._work = work
        self._has_cancelled = False
        self.exit: SystemExit | KeyboardInterrupt | None = None
        self.context = copy_context()
        self.task = asyncio.create_task(self._run(acting_task()), context=self.context)

    def cancel_if_signalled(self) -> bool:
        if self._has_cancelled or not self._signal.is_set():
            return False
        self._has_cancelled = True
        return self.task.cancel()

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
