"""The Linux features that a supervisor uses. On other systems, these functions do nothing."""

import contextlib
import ctypes
import fcntl
import os
import signal
import sys
import time

_IS_LINUX = sys.platform == "linux"
_PR_SET_CHILD_SUBREAPER = 36
_SYS_PIDFD_OPEN = 434
_libc = ctypes.CDLL(None, use_errno=True)


def adopt_orphans() -> None:
    """Become the parent of each descendant whose own parent ends, so that none gets lost."""
    if _IS_LINUX:
        _check(_libc.prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))))


def kill_group_on_close(pipe: tuple[int, int]) -> None:
    """Make the kernel kill this process's group once either end of the pipe is closed everywhere.

    Closing one end signals the owner of the other end. No process has to be running for that.
    """
    if not _IS_LINUX:
        return
    for end in pipe:
        fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(end, fcntl.F_SETFL, fcntl.fcntl(end, fcntl.F_GETFL) | os.O_ASYNC)


class _SignalEvent(ctypes.Structure):
    """`struct sigevent`. The zeros after the signal select delivery to the process."""

    _fields_ = (("value", ctypes.c_void_p), ("signal", ctypes.c_int), ("rest", ctypes.c_int * 14))


class KillTimer:
    """A kernel timer that sends SIGKILL to this process, which also ends a stopped process."""

    def __init__(self) -> None:
        self._timer = ctypes.c_void_p()
        if not _IS_LINUX:
            return
        # glibc before 2.34 has timers in a library of their own.
        self._library = _libc if hasattr(_libc, "timer_create") else ctypes.CDLL("librt.so.1")
        event = ctypes.byref(_SignalEvent(signal=signal.SIGKILL))
        _check(self._library.timer_create(time.CLOCK_BOOTTIME, event, ctypes.byref(self._timer)))

    def set(self, delay_s: float) -> None:
        """Replace the timer's delay. Zero turns it off."""
        if not _IS_LINUX:
            return
        seconds, nanoseconds = divmod(int(delay_s * 1e9), 10**9)
        setting = (ctypes.c_long * 4)(0, 0, seconds, nanoseconds)  # `struct itimerspec`
        _check(self._library.timer_settime(self._timer, 0, setting, None))


def open_process(pid: int) -> int:
    """Like `os.pidfd_open`, which conda-forge's builds of Python lack. Raises outside Linux."""
    if not _IS_LINUX:
        raise OSError("only Linux has descriptors for processes")
    return _check(_libc.syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0))))


def descendants() -> list[int]:
    """Return the IDs of this process's descendants, parents first."""
    family = [os.getpid()]
    for pid in family:  # grows meanwhile
        family.extend(children(pid))
    return family[1:]


def descendants_cpu_s() -> float:
    """Return the CPU time of all descendants, including those that have ended."""
    ticks = 0
    for pid in descendants():
        fields = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
        ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
    ended = os.times()
    return ticks / os.sysconf("SC_CLK_TCK") + ended.children_user + ended.children_system


def children(pid: int) -> list[int]:
    """Return the IDs of a process's children."""
    pids: list[int] = []
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208 - pathlib is a slow import
            pids.extend(map(int, _read(f"/proc/{pid}/task/{thread}/children").split()))
    return pids


def program_name(pid: int) -> str:
    """Return the file name of a process's program, which for a script is its interpreter."""
    try:
        return os.readlink(f"/proc/{pid}/exe").rpartition("/")[2]  # noqa: PTH115
    except OSError:
        return ""


def _read(path: str) -> bytes:
    """Return a file of `/proc`, or nothing if its process has ended."""
    try:
        with open(path, "rb") as file:  # noqa: PTH123
            return file.read()
    except OSError:
        return b""


def _check(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
