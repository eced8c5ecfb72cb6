"""Puts commands on virtual time. As a script, this file replaces the kit's `launch.py`.

A supervisor is another process, and `blocking.run_command` has an event loop of its own. Both get
the scene's clock, and wait without a timeout. The scene's loop wakes them at short intervals.
"""

import contextlib
import mmap
import os
import selectors
import signal
import sys
import time
import types

_CLOCK_FILE = "WAYS_CLOCK_FILE"
_WAKE_EVERY_S = 0.1  # less than the margin between a command's kill and the end of its lease


class _SelectorWithoutTimeouts(selectors.PollSelector):
    def select(self, timeout=None):
        return super().select(0 if timeout == 0 else None)


def _open_clock():
    """Return an array of one number, which all processes share."""
    with open(os.environ[_CLOCK_FILE], "r+b") as file:  # noqa: PTH123 - pathlib is a slow import
        file.truncate(8)
        return memoryview(mmap.mmap(file.fileno(), 8)).cast("d")


def use_virtual_time(patch, folder):
    """Give the running loop's time to the commands that this process starts from now on."""
    import asyncio
    from pathlib import Path

    from shard_coordinator.command import kernel, runner

    (path := Path(folder, "clock")).touch()
    patch.setenv(_CLOCK_FILE, str(path))
    loop, clock, other_loops = asyncio.get_running_loop(), _open_clock(), []
    older_children = set(kernel.children(os.getpid()))

    def now_s():
        clock[0] = loop.time()
        return clock[0]

    def new_event_loop():
        other = asyncio.SelectorEventLoop(_SelectorWithoutTimeouts())
        other.time = now_s
        other_loops.append(other)
        return other

    def wake_others():
        now_s()
        for supervisor in set(kernel.children(os.getpid())) - older_children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(supervisor, signal.SIGCHLD)
        for other in other_loops:
            with contextlib.suppress(RuntimeError):  # it is closed
                other.call_soon_threadsafe(lambda: None)
        loop.call_later(_WAKE_EVERY_S, wake_others)

    patch.setattr(runner, "system_now_s", now_s)
    patch.setattr(runner, "_LAUNCHER", __file__)
    patch.setattr(asyncio.events, "new_event_loop", new_event_loop)
    patch.setenv("WAYS_KIT_FOLDER", str(Path(runner.__file__).parents[1]))
    wake_others()


def _supervise():
    kit = sys.modules["shard_coordinator"] = types.ModuleType("shard_coordinator")
    kit.__path__ = [os.environ["WAYS_KIT_FOLDER"]]
    from shard_coordinator.command import kernel, supervisor

    clock = _open_clock()
    supervisor.system_now_s = lambda: clock[0]
    selectors.PollSelector = _SelectorWithoutTimeouts
    kernel.KillTimer.set = lambda _timer, _delay_s: None  # it would count real time
    time.sleep = lambda _seconds: os.sched_yield()
    sys.unraisablehook = lambda _: None  # a signal can find the wakeup socket closed at the exit
    supervisor.main(sys.argv[1:])


if __name__ == "__main__":
    _supervise()
