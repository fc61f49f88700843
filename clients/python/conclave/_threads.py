"""Background threads, and their signals to callers."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def spawn(name: str, task: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=task, name=f"conclave-{name}", daemon=True)
    thread.start()
    return thread


def spawn_for_result(name: str, task: Callable[[], T]) -> Future[T]:
    """Unlike an executor's thread, this one does not delay the end of the program."""
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(task())
        except Exception as error:  # noqa: BLE001 (the future passes it on)
            outcome.set_exception(error)

    spawn(name, run)
    return outcome


class Signal(threading.Event):
    """An event that also calls listeners, so that asyncio can wait for it without a thread."""

    def __init__(self) -> None:
        super().__init__()
        self.listeners: list[Callable[[], object]] = []
        # Each look at the signal sets it if one of these is true, so that the result depends on no other thread.
        self.causes: list[Callable[[], bool]] = []

    def is_set(self) -> bool:
        if not super().is_set() and any(cause() for cause in self.causes):
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        return self.is_set() or super().wait(timeout) or self.is_set()

    def set(self) -> None:
        super().set()
        for listener in self.listeners.copy():
            listener()

    def listen(self, listener: Callable[[], object]) -> None:
        """Call `listener` at least once when this is set. It must not block."""
        self.listeners.append(listener)
        if self.is_set():
            listener()
