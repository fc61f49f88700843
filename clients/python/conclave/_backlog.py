"""Counts the requests that may still be on their way to a member."""

from collections.abc import Iterator
from contextlib import contextmanager

from ._threads import new_lock

# The bytes that the slowest supported link moves in a second. More could delay a heartbeat.
LARGE_BYTES = 16_000


class Backlog:
    """The size of some unanswered requests. Thread-safe."""

    def __init__(self) -> None:
        self.bytes = 0
        self._mutex = new_lock()

    @contextmanager
    def adding(self, size: int) -> Iterator[int]:
        """Count a request during the block. Yield the total that includes it."""
        with self._mutex:
            self.bytes += size
            total = self.bytes
        try:
            yield total
        finally:
            with self._mutex:
                self.bytes -= size
