"""`SystemClock`, which times leases, reads the raw monotonic clock that NTP cannot speed up.

NTP can make the ordinary monotonic clock run up to 8.3 % fast, which would end leases early.
"""

import runpy
import time

from coordinator.runtime import clock


def test_the_monotonic_clock_is_the_raw_one(monkeypatch):
    raw_s, adjusted_s = 10.0, 10.83

    def fake_clock_gettime(clock_id):
        return raw_s if clock_id == time.CLOCK_MONOTONIC_RAW else adjusted_s

    with monkeypatch.context() as patch:
        patch.setattr(time, "clock_gettime", fake_clock_gettime)
        patch.setattr(time, "monotonic", lambda: adjusted_s)
        # The module binds its clock function on import, so execute a fresh copy under the patch.
        module_globals = runpy.run_path(clock.__file__)
        system_clock = module_globals["SystemClock"]()
        assert system_clock.monotonic() == raw_s
