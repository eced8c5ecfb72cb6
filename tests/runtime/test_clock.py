"""`SystemClock`, which times leases, reads the raw monotonic clock that NTP cannot speed up.

NTP can make the ordinary monotonic clock run up to 8.3 % fast, which would end leases early.
"""

import runpy
import time

from coordinator.runtime import clock


def test_the_monotonic_clock_is_not_slewed(monkeypatch):
    readings = {time.CLOCK_MONOTONIC: 10.83, time.CLOCK_MONOTONIC_RAW: 10.0}
    with monkeypatch.context() as patch:
        patch.setattr(time, "clock_gettime", readings.__getitem__)
        patch.setattr(time, "monotonic", lambda: 10.83)
        # Run the module again, because it binds the clock function at import.
        now = runpy.run_path(clock.__file__)["SystemClock"]().monotonic()
    assert now == 10.0
