"""Finds out whether this process has descendants, including those whose parent has exited.

Linux gives such an orphan to an ancestor of this process, or to process 1. So while any descendant
lives, this process or one of those has a child that has started since. An unrelated new child
of theirs looks the same, which errs on the safe side.
"""

import os
from pathlib import Path
from typing import Final

# Fields of /proc/PID/stat, counted from after the name.
_PARENT: Final = 1
_START_TIME: Final = 19
_READS_MAX: Final = 5


def ticks_since_boot() -> int:
    """Return the time in the unit of processes' start times, rounded down. 0 if it is unknown."""
    try:
        return int(float(Path("/proc/uptime").read_bytes().split()[0]) * os.sysconf("SC_CLK_TCK"))
    except OSError, ValueError, IndexError:
        return 0


def have_all_ended(since_ticks: int) -> bool:
    """Whether /proc proves that no descendant which has started since then is left. Blocks."""
    previous = None
    for _ in range(_READS_MAX):  # a read can miss a process if another one exits meanwhile
        try:
            found = {pid: _stat_field(pid, _START_TIME) for pid in _possible_descendants()}
        except OSError, ValueError, IndexError:
            previous = None
            continue
        if not all(0 < started < since_ticks for started in found.values()):  # 0: not recorded
            return False
        if found == previous:
            return True
        previous = found
    return False


def _possible_descendants() -> list[int]:
    """Return this process's children, and the other children of its ancestors."""
    pid = os.getpid()
    if Path("/proc/self").readlink().name != str(pid):
        raise ValueError("/proc is that of another PID namespace")
    children = _children_of(pid)
    while parent := _stat_field(pid, _PARENT):
        children += _children_of(parent)
        children.remove(pid)  # raises if the list is incomplete
        pid = parent
    if pid != 1:  # the next ancestor is outside the container
        children += _children_of(1)
    return children


def _children_of(pid: int) -> list[int]:
    lists = [(thread / "children").read_bytes() for thread in Path(f"/proc/{pid}/task").iterdir()]
    return [int(child) for listed in lists for child in listed.split()]


def _stat_field(pid: int, index: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[index])


def has_child(*, in_own_group: bool = False) -> bool:
    """Whether this process has a child that runs, or that has not been waited for."""
    among = (os.P_PGID, os.getpgrp()) if in_own_group else (os.P_ALL, 0)
    try:
        os.waitid(*among, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # reaps nothing
    except ChildProcessError:
        return False
    return True


def ended_children_usage() -> int:
    """Return a count that grows with each child that has ended, however briefly it ran."""
    import resource  # noqa: PLC0415 - Windows lacks it

    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt
