"""`cpu_s` returns the CPU seconds that processes have used, or NaN if one does not exist."""

import math
import os
import subprocess
import sys

from tests.rig.cpu import cpu_s, tree_cpu_s


def test_cpu_time_grows_with_work():
    before = cpu_s([os.getpid()])
    while cpu_s([os.getpid()]) == before:
        sum(range(10_000))
    assert cpu_s([os.getpid()]) > before > 0.0


def test_cpu_time_of_a_process_that_does_not_exist_is_nan():
    assert math.isnan(cpu_s([2**22 + 1]))  # above the largest process id there is


def test_a_trees_cpu_time_includes_running_and_ended_children():
    work = "import time\nwhile time.process_time() < 0.1: pass\nprint(flush=True)\ninput()"
    with subprocess.Popen(
        ["/bin/sh", "-c", '"$0" -Sc "$1"; echo; read line', sys.executable, work],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
    ) as shell:
        for _ in ("while the child runs", "after it has ended"):
            shell.stdout.readline()
            assert tree_cpu_s([shell.pid]) - cpu_s([shell.pid]) >= 0.07
            shell.stdin.write(b"\n")
