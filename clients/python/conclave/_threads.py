"""Background threads, and their signals to callers.

These are threads of the operating system even under gevent, where one blocking greenlet stops all others. gevent's
locks can depend on the thread that used them first, so whatever the package shares with its threads comes from here.
A wait in one of the application's greenlets still lets the others run.
"""

import _thread
import math
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cached_property, partial
from queue import SimpleQueue
from typing import Any, cast

# Longer waits are made in parts. gevent takes a wait without a timer for a deadlock.
_MAX_WAIT_S = 86400.0
# Whether the running code must stay clear of gevent.
is_native = ContextVar("conclave_is_native", default=False)


def has_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def unpatched(module: str, name: str) -> Any:
    """Return an item of the standard library as it is without gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module, name) if monkey else getattr(sys.modules[module], name)


def new_lock() -> _thread.LockType:
    """Its holder must not wait, because another greenlet that wants it would block their thread."""
    return cast(_thread.LockType, unpatched("_thread", "allocate_lock")())


def new_queue() -> SimpleQueue[Any]:
    """Only background threads may wait for its items."""
    return cast("SimpleQueue[Any]", unpatched("queue", "SimpleQueue")())


@contextmanager
def natively() -> Iterator[None]:
    previous = is_native.set(True)
    try:
        yield
    finally:
        is_native.reset(previous)


def spawn(name: str, task: Callable[[], object]) -> None:
    if has_gevent():
        unpatched("_thread", "start_new_thread")(natively()(task), ())
    else:
        spawn_beside_caller(name, task)


def spawn_beside_caller(name: str, task: Callable[[], object]) -> None:
    """Start a task that shares the locks or events of `threading` with the application. gevent makes it a greenlet."""
    threading.Thread(target=task, name=f"conclave-{name}", daemon=True).start()


def for_any_thread(action: Callable[[], object]) -> Callable[[], object]:
    """Return a function with which background threads can call a method of the caller's `threading.Event`."""
    if not has_gevent():
        return action
    return partial(sys.modules["gevent"].get_hub().loop.run_callback_threadsafe, action)


def sleep(seconds: float) -> None:
    _Sleeper().wait(seconds)


class _Sleeper:
    """One wait of the thread or greenlet that creates it. Any thread may call `wake`."""

    def __init__(self) -> None:
        self._block: Callable[[float], bool]
        if has_gevent() and not is_native.get():
            event = threading.Event()
            self._block = event.wait
            self._unblock = for_any_thread(event.set)
        else:
            lock = new_lock()
            lock.acquire()
            self._block = partial(lock.acquire, True)
            self._unblock = lock.release

    def wake(self) -> None:
        with suppress(RuntimeError):  # It was woken twice.
            self._unblock()

    def wait(self, timeout: float | None) -> bool:
        left = math.inf if timeout is None else timeout
        while left > _MAX_WAIT_S:
            if self._block(_MAX_WAIT_S):
                return True
            left -= _MAX_WAIT_S
        return self._block(max(0, left))


class Condition:
    """The part of `threading.Condition` that this package and gRPC use."""

    def __init__(self) -> None:
        self._lock = unpatched("_thread", "RLock")()
        self._sleepers: set[_Sleeper] = set()

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def wait(self, timeout: float | None = None) -> bool:
        sleeper = _Sleeper()
        self._sleepers.add(sleeper)
        depth = self._lock._release_save()
        try:
            return sleeper.wait(timeout)
        finally:
            self._lock._acquire_restore(depth)
            self._sleepers.discard(sleeper)

    def notify_all(self) -> None:
        while self._sleepers:
            self._sleepers.pop().wake()


class Signal:
    """An event that also calls listeners, so that asyncio can wait for it without a thread."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[], object]] = []
        # Each look at the signal sets it if one of these is true, so that the result depends on no other thread.
        self.causes: list[Callable[[], bool]] = []
        self._is_set = False

    @cached_property
    def event(self) -> threading.Event:
        """The signal in the form that applications expect."""
        return _SignalEvent(self)

    def is_set(self) -> bool:
        if not self._is_set and any(cause() for cause in self.causes):
            self.set()
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        return wait_for_any(self, timeout=timeout)

    def set(self) -> None:
        self._is_set = True
        for listener in self.listeners.copy():
            listener()

    def clear(self) -> None:
        self._is_set = False

    def listen(self, listener: Callable[[], object]) -> None:
        """Call `listener` at least once when this is set. It must not block."""
        self.listeners.append(listener)
        if self.is_set():
            listener()

    @contextmanager
    def listening(self, listener: Callable[[], object]) -> Iterator[None]:
        self.listen(listener)
        try:
            yield
        finally:
            self.listeners.remove(listener)


class _SignalEvent(threading.Event):
    def __init__(self, signal: Signal) -> None:
        super().__init__()
        self._signal = signal
        # `gevent.wait` uses the inherited state.
        signal.listen(for_any_thread(super().set))

    def is_set(self) -> bool:
        return self._signal.is_set()

    def wait(self, timeout: float | None = None) -> bool:
        return self._signal.wait(timeout)

    def set(self) -> None:
        self._signal.set()

    def clear(self) -> None:
        self._signal.clear()
        super().clear()

    # gevent's events have these names too.
    ready = isSet = is_set


def wait_for_any(*signals: Signal, timeout: float | None = None) -> bool:
    """Return whether one of the signals is set when the wait ends."""
    sleeper = _Sleeper()
    for signal in signals:
        signal.listeners.append(sleeper.wake)
    try:
        return any(map(Signal.is_set, signals)) or sleeper.wait(timeout) or any(map(Signal.is_set, signals))
    finally:
        for signal in signals:
            signal.listeners.remove(sleeper.wake)


def start_clean_up(task: Callable[[], object]) -> Signal | None:
    """Run a task in a thread. Return the signal of its end, or None if no thread could be started.

    Wait for it only with a limit. A signal handler or KeyboardInterrupt can interrupt the caller's thread while that
    holds one of gRPC's locks, and the task may then never end.
    """
    if sys.is_finalizing():  # Other threads no longer run.
        return None
    done = Signal()

    def run() -> None:
        try:
            task()
        finally:
            done.set()

    try:
        # `threading.Thread` needs a lock, which the interrupted code may also hold.
        unpatched("_thread", "start_new_thread")(natively()(run), ())
    except RuntimeError:  # The system's limit of threads is reached.
        return None
    return done


class Job[T]:
    """Runs a task in a thread. Unlike an executor's thread, this one does not delay the end of the program."""

    _value: T

    def __init__(self, name: str, task: Callable[[], T]) -> None:
        self.done = Signal()
        self._error: Exception | None = None
        spawn(name, partial(self._run, task))

    def result(self) -> T:
        self.done.wait()
        if self._error:
            raise self._error
        return self._value

    def _run(self, task: Callable[[], T]) -> None:
        try:
            self._value = task()
        except Exception as error:  # noqa: BLE001 (`result` passes it on)
            self._error = error
        self.done.set()
