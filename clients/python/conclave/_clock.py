"""A clock that keeps running while the machine is suspended, as the members' clocks do."""

import time

# On macOS, CLOCK_MONOTONIC includes a suspend. Windows has neither constant, but its `time.monotonic` does too.
_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def now() -> float:
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)
