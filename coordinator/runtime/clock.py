"""The clock interface: monotonic time for leases and timeouts, wall time for timestamps."""

import time
from functools import partial
from typing import Protocol


class Clock(Protocol):
    """A source of time. The core has no clock and receives times as arguments."""

    def monotonic(self) -> float:
        """Seconds since an arbitrary start. Never decreases."""
        ...

    def wall_ms(self) -> int:
        """Milliseconds since 1970 UTC. May jump, so leases must not depend on it."""
        ...


class SystemClock:
    """The operating system's clocks."""

    # NTP slews `time.monotonic()`, chrony by up to 8.3 %, which would end leases early.
    # Called several times per request; a wrapper method would double the cost.
    monotonic = staticmethod(
        partial(time.clock_gettime, getattr(time, "CLOCK_MONOTONIC_RAW", time.CLOCK_MONOTONIC))
    )

    def wall_ms(self) -> int:
        """Milliseconds since 1970 UTC."""
        return time.time_ns() // 1_000_000
