"""The process that plays scenes. `runner.py` starts it.

A scene ends with frozen tasks and threads, and may have ended its event loop or configured Django.
So scenes run in forked children, which are thrown away. Each line of the input is a JSON list of
scenes for one child. The output has a line of JSON for each scene, and an empty one for each list.
"""

import concurrent.futures
import gc
import json
import os
import pprint
import signal
import sys
import tempfile
import threading
import traceback
import warnings

import pytest

import shard_coordinator.testing.node  # noqa: F401 - imported once, before the forks
from shard_coordinator import blocking
from shard_coordinator._support.thread_gate import ThreadGate
from shard_coordinator._support.user_code.thread_cpu import ThreadCpu
from shard_coordinator.testing.virtual_time import VirtualTime
from tests.seeds import seed_test
from tests.ways import supervisors
from tests.ways.promises import verdicts_of
from tests.ways.quiet import wait_until_quiet
from tests.ways.scenes import SCENES
from tests.ways.scripts import perform
from tests.ways.world import World

SCENE_TIMEOUT_S = 120  # in real time

_played = []  # freeing a scene would run its `finally` blocks


def play(scene, folder, patch):
    """Return the scene's record."""
    seed_test(patch)
    patch.setenv("TMPDIR", folder)  # for the executors' locks and sockets
    patch.setattr(tempfile, "tempdir", folder)
    patch.setattr(blocking, "_current", None)  # a new event loop
    _played.append(world := World(scene, folder))
    loop_thread = blocking._loop()
    _advance_only_when_quiet(patch, has_processes=scene.program.starts_processes)
    _record_cpu(patch, world.record)

    performance = loop_thread.start(_begin_and_perform(world, patch))
    while not performance.done() and loop_thread._thread.is_alive():
        concurrent.futures.wait([performance], 0.2)
    loop_thread._loop.call_soon_threadsafe(loop_thread._loop.stop)
    loop_thread._thread.join()
    if performance.done():
        performance.result()
    else:
        world.record.has_loop_ended = True
    return world.record


async def _begin_and_perform(world, patch):
    await world.begin()  # it sets the clock, so no timer may be older
    if world.scene.program.starts_processes:
        supervisors.use_virtual_time(patch, world.folder)
    await perform(world)


def _advance_only_when_quiet(patch, *, has_processes):
    # The threads of earlier scenes are frozen, except that anyio's pool serves the whole process.
    older_threads = {one for one in threading.enumerate() if not one.name.startswith("AnyIO")}

    def real_wait_s(_time):
        wait_until_quiet(older_threads, has_processes=has_processes)
        return 0.0

    patch.setattr(VirtualTime, "_real_wait_s", real_wait_s)
    # The threads of earlier scenes would close this gate. Its waits take real time, and look quiet.
    patch.setattr(ThreadGate, "wait", lambda *_: None)


def _record_cpu(patch, record):
    """Record the charges themselves. A recorder's reports also have a share of all other CPU."""
    charge = ThreadCpu._charge

    def record_and_charge(cpu, name, cpu_s):
        record.cpu_s[name[1]] += cpu_s
        charge(cpu, name, cpu_s)

    patch.setattr(ThreadCpu, "_charge", record_and_charge)


def _play_all(names, folder):
    os.chdir(folder)
    for name in names:
        signal.alarm(SCENE_TIMEOUT_S)
        try:
            with pytest.MonkeyPatch.context() as patch:
                record = play(SCENES[name], tempfile.mkdtemp(dir=folder), patch)
            result = {
                "verdicts": verdicts_of(SCENES[name], record),
                "record": pprint.pformat(record, width=100),
            }
        except Exception:  # noqa: BLE001 - the runner reports it
            result = {"verdicts": None, "record": traceback.format_exc()}
        print(json.dumps(result), flush=True)  # noqa: T201


def main():
    gc.disable()
    warnings.simplefilter("ignore")
    threading.excepthook = lambda _: None  # the record says if the event loop has ended
    for line in sys.stdin:
        with tempfile.TemporaryDirectory(prefix="ways-", ignore_cleanup_errors=True) as folder:
            if (child := os.fork()) == 0:
                try:
                    _play_all(json.loads(line), folder)
                finally:
                    os._exit(0)
            os.waitpid(child, 0)
        print(flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
