"""The lease clock counts the time that the machine sleeps, and is not slewed by NTP."""

import runpy
import sys
import time

import pytest

from shard_coordinator._support import clock

# Each platform's clocks after 10 s awake and 60 s asleep, as its clock_gettime manual defines them.
# NTP has slowed the clocks that it can adjust by 1 s.
READINGS = {
    "linux": {"CLOCK_MONOTONIC": 9.0, "CLOCK_MONOTONIC_RAW": 10.0, "CLOCK_BOOTTIME": 69.0},
    "darwin": {"CLOCK_MONOTONIC": 69.0, "CLOCK_MONOTONIC_RAW": 70.0, "CLOCK_UPTIME_RAW": 10.0},
    "other": {},
}


# 70 s have really passed. Other platforms have only `time.monotonic`, which reads 9 s.
@pytest.mark.parametrize(("platform", "expected"), [("linux", 70), ("darwin", 70), ("other", 9)])
def test_the_lease_clock_includes_sleep_and_ignores_ntp_where_possible(platform, expected):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        patch.delattr(time, "CLOCK_BOOTTIME", raising=False)
        patch.delattr(time, "CLOCK_MONOTONIC_RAW", raising=False)
        # Each clock's ID is its own name, by which the fake `clock_gettime` finds its reading.
        for name in READINGS[platform]:
            patch.setattr(time, name, name, raising=False)
        patch.setattr(time, "clock_gettime", READINGS[platform].__getitem__)
        patch.setattr(time, "monotonic", lambda: 9.0)
        # The module chooses its clock on import, so execute it again.
        now = runpy.run_path(clock.__file__)["lease_now_s"]()
    assert now == expected
