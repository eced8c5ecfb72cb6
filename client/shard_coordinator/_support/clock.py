"""The monotonic clock used for leases.

`time.monotonic()` would let a lease appear valid after it has expired: it stops while the machine
sleeps, and NTP slews it, chrony by up to 8.3 %.
"""

import sys
import time
from collections.abc import Callable, Iterable
from typing import Final

if sys.platform == "linux":

    def system_now_s() -> float:
        """Return the lease clock, without a test's override. Other processes read the same time."""
        # The raw clock is not slewed, and the other two differ by the time asleep. Read in this
        # order, a pause between the readings still gives a time within the call.
        read = time.clock_gettime
        asleep_s = read(time.CLOCK_BOOTTIME) - read(time.CLOCK_MONOTONIC)
        return asleep_s + read(time.CLOCK_MONOTONIC_RAW)

else:

    def system_now_s() -> float:
        """Return the lease clock, without a test's override. Other processes read the same time."""
        # On macOS, the raw clock includes the time asleep.
        clock = getattr(time, "CLOCK_MONOTONIC_RAW", getattr(time, "CLOCK_BOOTTIME", None))
        return time.monotonic() if clock is None else time.clock_gettime(clock)


_source: Callable[[], float] = system_now_s


def lease_now_s() -> float:
    """Return the lease clock in seconds. Values are comparable only on this machine."""
    return _source()


def override_clock(source: Callable[[], float] | None) -> None:
    """For tests: replace the clock for the whole process. None restores the system clock."""
    global _source  # noqa: PLW0603 - one clock per process
    _source = system_now_s if source is None else source


wall_clocks: Final[dict[str, Callable[[], float]]] = {}
"""For tests: the Unix time of the executors that use an endpoint."""


def wall_clock_for(endpoints: Iterable[str]) -> Callable[[], float]:
    """Return `time.time`, or a test's replacement for it."""
    return next(filter(None, map(wall_clocks.get, endpoints)), time.time)
