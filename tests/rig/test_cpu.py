"""`cpu_s` returns the CPU seconds that processes have used, or NaN if one does not exist."""

import math
import os

from tests.rig.cpu import cpu_s


def test_cpu_time_grows_with_work():
    before = cpu_s([os.getpid()])
    while cpu_s([os.getpid()]) == before:
        sum(range(10_000))
    assert cpu_s([os.getpid()]) > before > 0.0


def test_cpu_time_of_a_process_that_does_not_exist_is_nan():
    assert math.isnan(cpu_s([2**22 + 1]))  # above the largest process id there is
