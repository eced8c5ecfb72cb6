"""The leader's clock is one that NTP cannot speed up."""

import runpy
import time

from coordinator.runtime import clock


def test_the_monotonic_clock_is_not_slewed(monkeypatch):
    readings = {time.CLOCK_MONOTONIC: 10.83, time.CLOCK_MONOTONIC_RAW: 10.0}
    with monkeypatch.context() as patch:
        patch.setattr(time, "clock_gettime", readings.__getitem__)
        patch.setattr(time, "monotonic", lambda: 10.83)
        now = runpy.run_path(clock.__file__)["SystemClock"]().monotonic()
    assert now == 10.0
