"""The package's API for asyncio. Any call may be cancelled without leaving a lock, session or registration behind.

Like any coroutine, a `release` that is cancelled before it starts does nothing. An `async with` block always releases.

Heartbeats run in a thread, so a busy event loop costs no lock. Waiting for a lock or a change uses no thread.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Literal, Self, Unpack, overload

from . import _client, _discovery, _keys, _lock, _service, _session, _watch
from ._cancellation import acting_task, on_loop, run_until
from ._client import core_of
from ._core import Core, as_bytes, task_cancelled
from ._errors import ClosedError, HandoverError, log
from ._interruption import PASSING_ERRORS, raise_interruption
from ._lead import Backoff, LeadOptions, log_handover, log_last_error, log_rejoining, resign, revoke_again
from ._lock_base import Changes, LockBase
from ._record import Instance
from ._table import Acquisition
from ._threads import Signal, spawn_beside_caller

__all__ = [
    "Client",
    "Guard",
    "Lock",
    "Registration",
    "Session",
    "Watch",
    "delete",
    "get",
    "get_prefix",
    "instances",
    "lead",
    "leader",
    "put",
    "watch",
    "watch_instances",
    "watch_leader",
    "watch_prefix",
    "watch_service_changes",
]


class _LostEvent(asyncio.Event):
    """An event that is up to date even if the event loop has not run."""

    def __init__(self, signal: Signal, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.causes = [signal.is_set]
        signal.listen(on_loop(loop, self.set))

    def is_set(self) -> bool:
        return super().is_set() or any(cause() for cause in self.causes)

    @overload
    async def wait(self, timeout: None = None) -> Literal[True]: ...

    @overload
    async def wait(self, timeout: float) -> bool: ...

    async def wait(self, timeout: float | None = None) -> bool:
        """Return whether the event is set when the wait ends.

        After a pause, an `asyncio.timeout` around this call can expire although the event is set. It arrives here as a
        cancellation like any other, which must not be swallowed.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return self.is_set() or await super().wait()
        return self.is_set()


async def _wait(signal: Signal, timeout: float | None) -> bool:
    event = asyncio.Event()
    with signal.listening(on_loop(asyncio.get_running_loop(), event.set)), suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            if not signal.is_set():
                await event.wait()
    return signal.is_set()


def _start[T](task: Callable[[], T]) -> Future[T]:
    """Run a task in a thread of its own, so that it does not queue behind the application's work."""
    executor = ThreadPoolExecutor(1, "conclave-aio")
    future = executor.submit(task)
    executor.shutdown(wait=False)
    return future


async def _call[T](core: Core, call: Callable[[], T], *, can_give_up: bool = True) -> T:
    """Make a read or write in one of the client's threads. With `can_give_up`, a cancellation ends its retries."""
    core.check_process()
    if core.router.is_closed:
        raise ClosedError("the client is closed")

    cancelled = Signal()
    context = copy_context()
    context.run(task_cancelled.set, cancelled if can_give_up else None)
    try:
        return await asyncio.get_running_loop().run_in_executor(core.aio_threads, context.run, call)
    finally:
        cancelled.set()


class Client(_client.Client):
    """A `conclave.Client` for `async with`. This module accepts either."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.shield(asyncio.wrap_future(_start(self.close)))


class _Opened[Resource: _session.Session | _service.Registration]:
    """A blocking object that `await` or `async with` opens."""

    def __init__(self, create: Callable[[], Resource]) -> None:
        self._create = create
        self._opening: Future[Resource] | None = None

    async def close(self) -> None:
        """End it. That completes even if this call is cancelled."""
        await asyncio.shield(asyncio.wrap_future(_start(self._inner.close)))

    async def __aenter__(self) -> Self:
        if self._opening is not None:
            raise RuntimeError(f"a {type(self).__name__} can be opened only once")
        opening = self._opening = _start(self._create)
        try:
            await asyncio.wrap_future(opening)
        except asyncio.CancelledError:
            opening.add_done_callback(self._discard)
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __await__(self) -> Generator[object, None, Self]:
        return self.__aenter__().__await__()

    @property
    def _inner(self) -> Resource:
        if self._opening is None or not self._opening.done():
            raise RuntimeError(f"open the {type(self).__name__} with `async with` or `await` first")
        return self._opening.result()

    def _discard(self, opening: Future[Resource]) -> None:
        if not opening.cancelled() and opening.exception() is None:
            spawn_beside_caller("close", opening.result().close)


class Session(_Opened[_session.Session]):
    """See `conclave.Session`."""

    def __init__(
        self,
        client: _client.Client,
        *,
        ttl: float = 10.0,
        grace: float | None = None,
        early_release: bool = False,
        early_handover: bool = False,
    ) -> None:
        super().__init__(
            lambda: _session.Session(
                client, ttl=ttl, grace=grace, early_release=early_release, early_handover=early_handover
            )
        )

    @property
    def id(self) -> int:
        return self._inner.id

    @property
    def ended(self) -> bool:
        return self._inner.ended

    @property
    def protected(self) -> bool:
        return self._inner.protected


class Registration(_Opened[_service.Registration]):
    """See `conclave.Registration`."""

    def __init__(
        self, client: _client.Client, service: str, instance: Instance, *, ttl: float = 10.0, drain: float | None = None
    ) -> None:
        drain = _service.choose_drain(drain)  # The default depends on the calling task.
        super().__init__(lambda: _service.Registration(client, service, instance, ttl=ttl, drain=drain))

    async def update(self, **changes: Unpack[_service.InstanceChanges]) -> None:
        # It goes on after a cancellation, because an abandoned write could overtake the next one.
        await _call(self._inner._core, partial(self._inner.update, **changes), can_give_up=False)


class Lock(LockBase):
    """See `conclave.Lock`. Tasks that share it take turns. A block that loses its lock always raises LostError.

    The methods identify their task when they are called, and then return a coroutine. An `async def` would do so only
    when it first runs, which under `asyncio.gather` or `asyncio.wait_for` can be in another task.
    """

    # The event loop of the latest acquisition.
    _loop: asyncio.AbstractEventLoop

    def __init__(self, session: Session | _session.Session, name: str, *, value: bytes = b"") -> None:
        super().__init__(session._inner if isinstance(session, Session) else session, name, value)
        self._owners.is_contested = True
        # The latest result of `lost`, and the signal that it follows.
        self._lost: tuple[Signal, _LostEvent] | None = None

    @property
    def lost(self) -> _LostEvent:
        """An `asyncio.Event` whose `wait` also takes a timeout in seconds. Any thread may call its `is_set`."""
        signal = self._lost_signal()
        if self._lost is None or self._lost[0] is not signal:
            try:
                loop = asyncio.get_running_loop()
            except RuntimeError:  # A worker thread checks the lock.
                loop = self._loop
            self._lost = (signal, _LostEvent(signal, loop))
        return self._lost[1]

    def acquire(self, timeout: float | None = math.inf) -> Coroutine[Any, Any, Guard]:
        entry, limit = self._prepare(timeout)
        return self._acquire(entry, limit)

    def release(self) -> Coroutine[Any, Any, None]:
        return self._release(self._releasable())

    def put(self, key: str | bytes, value: str | bytes) -> Coroutine[Any, Any, None]:
        return self.write({as_bytes(key): as_bytes(value)})

    def write(self, changes: Changes) -> Coroutine[Any, Any, None]:
        return _call(self._core, partial(self._write, self._require(self._own()), changes))

    async def __aenter__(self) -> Guard:
        # A block takes over what its own task has acquired.
        entry = self._own()
        if entry is None:
            entry, limit = self._prepare(None)
            await self._acquire(entry, limit)
        self._enter_block(entry)
        return Guard(self, entry)

    async def __aexit__(self, error_type: object, *_: object) -> None:
        if self._core.is_inherited:
            return
        entry, loss = self._leave_block()
        if loss is None:
            await self._await_release(entry)
        elif error_type is None:
            raise loss

    async def _acquire(self, entry: Acquisition, limit: float | None) -> Guard:
        self._loop = asyncio.get_running_loop()
        if entry.owner is None:  # `acquire` was called outside the event loop.
            self._assign_to_caller(entry)
        try:
            self._enqueue(entry)
            if not await _wait(entry.settled, limit):
                await _wait(entry.gone, self._give_up(entry))
                raise self._timeout_error(entry)
            self._check_grant(entry)
            return Guard(self, entry)
        except BaseException:
            self._table.release(entry)
            raise

    async def _release(self, entry: Acquisition) -> None:
        self._table.release(entry)
        await self._await_release(entry)
        self._check_release()

    async def _await_release(self, entry: Acquisition) -> None:
        if not self._session._early_release:
            await _wait(entry.gone, self._core.timeout)

    def _caller(self) -> object:
        try:
            return acting_task()
        except RuntimeError:  # A worker thread reads the lock's state.
            return None


class Guard(Lock):
    """One acquisition of a lock, for use in any task. One `async with` block may take it over, and releases it."""

    def __init__(self, lock: Lock, granted: Acquisition) -> None:
        super().__init__(lock._session, lock._name, value=lock._value)
        self._loop = lock._loop
        self._become_guard(lock, granted)


class Watch[T]:
    """See `conclave.Watch`."""

    def __init__(self, inner: _watch.Watch[T]) -> None:
        self._inner = inner

    def close(self) -> None:
        self._inner.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        try:
            while not (values := self._inner._poll()):
                await _wait(self._inner._mirror.changed, None)
        except StopIteration:
            raise StopAsyncIteration from None
        return values[0]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


async def get(client: _client.Client, key: str | bytes) -> bytes | None:
    """See `conclave.get`."""
    return await _call(core_of(client), partial(_keys.get, client, key))


async def get_prefix(client: _client.Client, prefix: str | bytes) -> dict[bytes, bytes]:
    """See `conclave.get_prefix`."""
    return await _call(core_of(client), partial(_keys.get_prefix, client, prefix))


async def put(client: _client.Client, key: str | bytes, value: str | bytes) -> None:
    """See `conclave.put`. A cancelled write may still be applied."""
    await _call(core_of(client), partial(_keys.put, client, key, value))


async def delete(client: _client.Client, key: str | bytes) -> None:
    """See `conclave.delete`. A cancelled deletion may still be applied."""
    await _call(core_of(client), partial(_keys.delete, client, key))


def watch(client: _client.Client, key: str | bytes) -> Watch[bytes | None]:
    """Follow the result of `get`."""
    return Watch(_keys.watch(client, key))


def watch_prefix(client: _client.Client, prefix: str | bytes) -> Watch[dict[bytes, bytes]]:
    """Follow the result of `get_prefix`."""
    return Watch(_keys.watch_prefix(client, prefix))


@overload
async def lead[T](
    client: _client.Client,
    election: str,
    work: Callable[[Guard], Awaitable[T]],
    *,
    stop: None = None,
    **options: Unpack[LeadOptions],
) -> T: ...


@overload
async def lead[T](
    client: _client.Client,
    election: str,
    work: Callable[[Guard], Awaitable[T]],
    *,
    stop: asyncio.Event,
    **options: Unpack[LeadOptions],
) -> T | None: ...


async def lead[T](
    client: _client.Client,
    election: str,
    work: Callable[[Guard], Awaitable[T]],
    *,
    value: bytes = b"",
    ttl: float = 10.0,
    grace: float | None = None,
    stop: asyncio.Event | None = None,
) -> T | None:
    """See `conclave.lead`. A loss cancels `work`. So does cancelling this call, which resigns once `work` has ended.

    `stop` only sets `guard.lost`, and lets `work` finish. Cancelling would not end a step that runs in a thread.
    A handover ends `work` in the same way if there is a `stop`, and cancels it otherwise.
    """
    if not isinstance(stop, asyncio.Event | None):
        raise TypeError("conclave.aio.lead needs an asyncio.Event")
    has_stop = stop is not None
    stop = stop or asyncio.Event()
    backoff = Backoff()
    pause = 0.0
    former: _session.Session | None = None
    task = asyncio.current_task()
    assert task is not None
    earlier_cancellations = task.cancelling()

    def is_cancelled() -> bool:
        return task.cancelling() > earlier_cancellations

    while not stop.is_set():
        try:
            async with AsyncExitStack() as term:
                async with _until(stop):
                    await asyncio.sleep(pause)
                    session = await Session(client, ttl=ttl, grace=grace)
                    term.push_async_callback(_resign, session._inner, stop, is_cancelled)
                    revoke_again(former)
                    former = session._inner
                    lock = Lock(session, election, value=value)
                    lock._can_hand_over = True
                    guard = await lock.acquire()
                if not stop.is_set():
                    return await _run_until_lost(work, guard, stop, is_cancelled, has_stop=has_stop)
        except _InterruptedError:
            break
        except HandoverError as handover:
            log_handover(election, handover)
            pause = 0.0
            if is_cancelled():
                raise asyncio.CancelledError from handover
        except PASSING_ERRORS as error:
            if stop.is_set() or is_cancelled():
                log_last_error(election, error)
            else:
                log_rejoining(election, error)
                pause = backoff.after(error)
            # The work's clean-up, or a TaskGroup, can replace the cancellation with an error.
            if is_cancelled():
                raise asyncio.CancelledError from error
        except Exception as error:
            # In a background task, the exception would stay unseen until the program ends.
            log.error("left the election %r: %r", election, error)
            raise
    return None


class _InterruptedError(Exception):
    """The event of `_until` was set."""


@contextmanager
def _when_set(event: asyncio.Event, action: Callable[[], object]) -> Iterator[None]:
    """Call `action` if `event` is set during the block."""

    async def wait_and_act() -> None:
        await event.wait()
        action()

    waiter = asyncio.create_task(wait_and_act())
    try:
        yield
    finally:
        waiter.cancel()


@asynccontextmanager
async def _until(event: asyncio.Event) -> AsyncIterator[None]:
    """Cancel the block when `event` is set, and raise _InterruptedError."""
    # A timeout cancels the block in the caller's own task, and tells that from a cancellation of the caller.
    limit = asyncio.timeout(None)
    try:
        async with limit:
            with _when_set(event, lambda: limit.reschedule(0)):
                yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise _InterruptedError from None


async def _resign(session: _session.Session, stop: asyncio.Event, is_cancelled: Callable[[], bool]) -> None:
    resigned, timeout = resign(session)
    if not is_cancelled():
        with suppress(_InterruptedError):
            async with _until(stop):
                await _wait(resigned, None)
    await _wait(resigned, timeout)


async def _run_until_lost[T](
    work: Callable[[Guard], Awaitable[T]],
    guard: Guard,
    stop: asyncio.Event,
    is_cancelled: Callable[[], bool],
    *,
    has_stop: bool,
) -> T:
    handover = guard._table.handover
    guard.lost.causes += [stop.is_set, handover.is_set]
    # Without a `stop`, the work may never look at `guard.lost`, so a handover must cancel it.
    cancelling_handover = Signal() if has_stop else handover
    try:
        with _when_set(stop, guard.lost.set), handover.listening(on_loop(asyncio.get_running_loop(), guard.lost.set)):
            # Unlike `guard.lost`, the signal ignores `stop` and a handover.
            result = await run_until(guard._lost_signal(), lambda: work(guard), cancelling_handover)
    except asyncio.CancelledError:
        if not is_cancelled():
            guard._check_no_handover()
            guard._check_never_lost()
        raise
    except Exception as failure:
        is_stopping = stop.is_set() or is_cancelled()
        if not is_stopping:
            guard._check_no_handover(failure)
        raise_interruption(guard, failure, is_stopping=is_stopping)
        raise
    if not stop.is_set():
        guard._check_no_handover()
    guard._check_never_lost()
    return result


async def leader(client: _client.Client, election: str) -> bytes | None:
    """See `conclave.leader`."""
    return await _call(core_of(client), partial(_lock.leader, client, election))


async def instances(client: _client.Client, service: str) -> list[Instance]:
    """See `conclave.instances`."""
    return await _call(core_of(client), partial(_discovery.instances, client, service))


def watch_leader(client: _client.Client, election: str) -> Watch[bytes | None]:
    """Follow the result of `leader`."""
    return Watch(_lock.watch_leader(client, election))


def watch_instances(client: _client.Client, service: str) -> Watch[list[Instance]]:
    """Follow the result of `instances`."""
    return Watch(_discovery.watch_instances(client, service))


def watch_service_changes(client: _client.Client, service: str) -> Watch[_discovery.ServiceChanges]:
    """See `conclave.watch_service_changes`."""
    return Watch(_discovery.watch_service_changes(client, service))
