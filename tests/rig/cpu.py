"""Reads the CPU time of processes, and lowers the priority of this one.

Throughput depends heavily on other load on the machine. CPU time per request depends on it much
less, so several benchmarks report that.
"""

import contextlib
import math
import os
from collections import defaultdict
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
    ticks = 0
    for stat in stats:
        # Skip the process name, which is in parentheses and may contain spaces.
        fields_after_name = stat.rpartition(")")[2].split()
        user_ticks, system_ticks = fields_after_name[11:13]  # fields 14 and 15 in proc(5)
        ticks += int(user_ticks) + int(system_ticks)
    return ticks / TICKS_PER_S


def tree_cpu_s(pids: Collection[int]) -> float:
    """Return the CPU seconds of these processes and their descendants, including ended ones.

    Raises KeyError if one of `pids` has ended.
    """
    ticks, children = {}, defaultdict(list)
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has just ended
            fields_after_name = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            children[int(fields_after_name[1])].append(int(folder.name))
            # Fields 14 to 17 in proc(5): its own time, and that of the children it has waited for.
            ticks[int(folder.name)] = sum(map(int, fields_after_name[11:15]))
    tree, unvisited = set(), list(pids)
    while unvisited:
        tree.add(pid := unvisited.pop())
        unvisited += children[pid]
    return sum(ticks[pid] for pid in tree) / TICKS_PER_S


def lower_priority(nice: int) -> None:
    """Lower this process's priority, to approximate running it on another machine.

    With Linux autogroups, process niceness has no effect between sessions, so the session's
    niceness is set too.
    """
    os.nice(nice)
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(nice))
