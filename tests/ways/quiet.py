"""Lets virtual time advance only while everything else sleeps. It needs Linux.

`VirtualTime` gives a busy thread half a second of real time, and then assumes that the thread waits
for virtual time. That is too slow for threads that really wait, and too short on a busy machine.
The kernel knows which threads can run, so this module asks it.
"""

import threading
import time

from shard_coordinator.command import kernel


def wait_until_quiet(ignored_threads, *, has_processes):
    """Return once no other thread or child process could run, in two looks in a row."""
    quiet_looks = 0
    while quiet_looks < 2:
        threads = [one for one in threading.enumerate() if one not in ignored_threads]
        folders = [f"/proc/self/task/{one.native_id}" for one in threads]
        if has_processes:
            folders += [f"/proc/{pid}" for pid in kernel.descendants()]
        if any(map(_can_run, folders)):
            quiet_looks = 0
            time.sleep(0.0002)
        else:
            quiet_looks += 1


def _can_run(proc_folder):
    try:
        with open(f"{proc_folder}/stat", "rb", buffering=0) as file:  # noqa: PTH123 - it is faster
            state = file.read(512).rpartition(b") ")[2][:1]
    except OSError:  # it has ended
        return False
    return state not in (b"S", b"Z")
