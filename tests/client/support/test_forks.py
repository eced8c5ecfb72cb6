"""The kit's objects in a forked child process.

A child inherits shard handles and locks, but not the tasks and threads that update or release them.
The hooks of `register_after_fork` must therefore revoke the handles and replace the locks. The two
scripts run in a new interpreter, and exit with the status of their child.
"""

import os
import subprocess
import sys

from shard_coordinator._support.forks import register_after_fork

FORK_WHILE_OWNING_A_SHARD = """
import asyncio, os, sys
sys.path.insert(0, ".")
from tests.client.callback_log import CallbackLog
from tests.waiting import until
from tests.client.fake_coordinator import FakeCoordinator

async def main():
    fake, log = FakeCoordinator(), CallbackLog()
    fake.assign(a=(5, "run"))  # shard "a" at epoch 5
    async with fake.executor(log) as executor:
        await until(executor.running)
        shard = log.handles["e1", "a"]
        assert shard.may_act()
        child = os.fork()
        if child == 0:
            os._exit(1 if shard.may_act() or shard.lease_left_s else 0)
        _, status = os.waitpid(child, 0)
        assert shard.may_act()
        return os.waitstatus_to_exitcode(status)

sys.exit(asyncio.run(main()))
"""


def test_a_forked_child_may_act_on_nothing():
    result = subprocess.run(
        [sys.executable, "-c", FORK_WHILE_OWNING_A_SHARD], timeout=30, check=False
    )
    assert result.returncode == 0


class Resource:
    def __init__(self):
        self.has_given_up = False

    def give_up(self):
        self.has_given_up = True

    def fail(self):
        raise OSError("it cannot be closed")


def test_a_failing_cleanup_does_not_skip_the_others():
    stuck, other = Resource(), Resource()
    register_after_fork(stuck, Resource.fail)
    register_after_fork(other, Resource.give_up)
    child = os.fork()
    if child == 0:
        os._exit(0 if other.has_given_up else 1)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert not other.has_given_up  # cleanups run only in the child


FORK_WHILE_HOLDING_LOAD_LOCKS = """
import os, signal, threading, time
from shard_coordinator import LoadRecorder
from shard_coordinator.executor.runner import ShardCallbacks, ShardRunner
from shard_coordinator.executor.events import AssignmentSet, Cursor, SetArrived
import asyncio

async def main():
    runner = ShardRunner(
        "jobs", ShardCallbacks(print, print), clock=time.monotonic, concurrency_max=1,
        acknowledge=print, may_continue=bool, on_lease_state=bool, on_error=print)
    # Give the runner a 10 s lease and shard "a", to obtain a real handle.
    runner.renew(time.monotonic(), 10.0, 2.0, Cursor("c", 1))
    runner.feed(SetArrived(AssignmentSet(Cursor("c", 1), {"a": (5, "run")})))
    while (shard := runner.owned("a")) is None:
        await asyncio.sleep(0.01)
    recorder = LoadRecorder()
    section = recorder.busy("a")
    with recorder._lock, shard._state.meter._lock:  # as if held by another thread
        child = os.fork()
        if child == 0:
            signal.alarm(5)  # kills the child if it deadlocks
            shard.add_load()
            with section, recorder.busy("b"):
                os._exit(0)
    with section:
        shard.add_load()
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

import sys
sys.exit(asyncio.run(main()))
"""


def test_measuring_load_in_a_forked_child_does_not_deadlock():
    result = subprocess.run(
        [sys.executable, "-c", FORK_WHILE_HOLDING_LOAD_LOCKS], timeout=30, check=False
    )
    assert result.returncode == 0
