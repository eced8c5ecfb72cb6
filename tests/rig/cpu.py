"""Reads the CPU time of processes.

Closed-loop throughput depends heavily on other load on the machine. CPU time per request depends on
it much less, so targets use responses per CPU second.
"""

import contextlib
import math
import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")


def cpu_s(pids: Collection[int]) -> float:
    """Return the CPU seconds used by these processes; NaN if unavailable."""
    try:
        stats = [Path(f"/proc/{pid}/stat").read_text() for pid in pids]
    except OSError:
        return math.nan
    # Fields 14 and 15 are user and system time. Skip the name, which may contain spaces.
    fields = [stat.rpartition(")")[2].split()[11:13] for stat in stats]
    return sum(int(user) + int(system) for user, system in fields) / TICKS_PER_S


def lower_priority(nice: int) -> None:
    """Lower this process's priority, to approximate running it on another machine.

    With Linux autogroups, process niceness has no effect between sessions, so the session's
    niceness is set too.
    """
    os.nice(nice)
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(nice))
