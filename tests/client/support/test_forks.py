"""The kit's objects in a forked child process.

A child inherits shard handles and locks, but not the tasks and threads that update or release them.
The hooks of `register_after_fork` must therefore revoke the handles and replace the locks. The
scripts run in a new interpreter, and exit with the status of their child.

`FakeCoordinator` stands in for the nodes, and `assign` gives its executor a shard.
`recorder.busy(key)` is a context manager that measures a shard's load.
"""

import os
import subprocess
import sys

import pytest

from shard_coordinator import Executor
from shard_coordinator._support.forks import new_rng, register_after_fork

FORK_WHILE_OWNING_A_SHARD = """
import asyncio, os, sys
sys.path.insert(0, ".")
from tests.client.assignments import to_run
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until

async def main():
    fake = FakeCoordinator()
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(leave_timeout_s=0.1) as executor:
        shard = await until(lambda: executor.owned("a"))
        assert shard.may_act()
        child = os.fork()
        if child == 0:
            os._exit(1 if shard.may_act() or shard.lease_left_s else 0)
        _, status = os.waitpid(child, 0)
        assert shard.may_act()
        return os.waitstatus_to_exitcode(status)

sys.exit(asyncio.run(main()))
"""


@pytest.mark.heavy
def test_a_forked_child_may_act_on_nothing():
    result = subprocess.run(
        [sys.executable, "-c", FORK_WHILE_OWNING_A_SHARD], timeout=30, check=False
    )
    assert result.returncode == 0


PRELOADED = """
import asyncio, multiprocessing, os, sys
import shard_coordinator
from shard_coordinator import blocking

kit = blocking if sys.argv[1] == "blocking" else shard_coordinator
fork = multiprocessing.get_context("fork")
runs, done = fork.Queue(), fork.Event()
executor = kit.Executor(
    namespace="jobs", keys=["a", "b"], max_shards=1, recorder=shard_coordinator.LoadRecorder()
)
router, operator = kit.Router(namespace="jobs"), kit.Operator()
board = kit.Switchboard(executor, router)
assert executor.running() == {}

@executor.job(every=10**7)
def sync(shard):
    is_right = board.find(shard.key) is shard and f"-{os.getpid()}-" in executor.name
    runs.put((shard.key, is_right))

async def serve():
    async with executor, router, operator:
        await asyncio.to_thread(done.wait, 100)
        assert await operator.namespaces()

def main():
    if kit is shard_coordinator:
        return asyncio.run(serve())
    with executor, router, operator:
        done.wait(100)
        assert operator.namespaces()

children = [fork.Process(target=main, daemon=True) for _ in range(2)]
for child in children:
    child.start()
assert {runs.get(timeout=60) for _ in children} == {("a", True), ("b", True)}
done.set()
for child in children:
    child.join()
    assert child.exitcode == 0
"""


@pytest.mark.long
@pytest.mark.usefixtures("shard_node")
@pytest.mark.parametrize("kit", ["async", "blocking"])
def test_objects_that_were_created_before_a_fork_work_in_each_child(kit):
    assert subprocess.run([sys.executable, "-c", PRELOADED, kit], check=False).returncode == 0


ENTERED_BEFORE_THE_FORK = """
import asyncio, os, signal, sys
sys.path.insert(0, ".")
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until

async def enter():
    return await FakeCoordinator().new_executor().__aenter__()

loop = asyncio.new_event_loop()
executor = loop.run_until_complete(enter())
if os.fork() == 0:
    signal.alarm(30)
    for call in (executor.__aenter__, executor.run_until_signalled, executor.leave):
        try:
            asyncio.run(call())
        except RuntimeError as error:
            print(error, flush=True)
    loop.run_until_complete(until(lambda: not executor.health().is_live, 20))
    os._exit(0)
os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.heavy
def test_an_executor_that_was_entered_before_a_fork_raises_and_ends_in_the_child():
    output = subprocess.check_output([sys.executable, "-c", ENTERED_BEFORE_THE_FORK], text=True)
    assert output.count("enter it after the fork") == 3


def test_a_child_does_not_repeat_its_parents_random_numbers():
    rng = new_rng()
    state = rng.getstate()
    if (child := os.fork()) == 0:
        os._exit(rng.getstate() == state)
    assert os.waitpid(child, 0)[1] == 0


def test_a_child_with_its_parents_name_is_another_incarnation():
    executor = Executor("127.0.0.1:1", namespace="test", name="fixed")  # never entered
    heartbeats = executor._components.heartbeats
    incarnation = heartbeats.incarnation
    if (child := os.fork()) == 0:
        os._exit(heartbeats.incarnation == incarnation)
    assert os.waitpid(child, 0)[1] == 0


class Resource:
    def __init__(self):
        self.is_closed = False

    def close(self):
        self.is_closed = True

    def fail(self):
        raise OSError("it cannot be closed")


def test_a_failing_cleanup_does_not_skip_the_others():
    stuck, other = Resource(), Resource()
    register_after_fork(stuck, Resource.fail)
    register_after_fork(other, Resource.close)
    child = os.fork()
    if child == 0:
        os._exit(0 if other.is_closed else 1)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert not other.is_closed  # cleanups run only in the child


FORK_WHILE_HOLDING_LOAD_LOCKS = """
import asyncio, os, signal, sys
sys.path.insert(0, ".")
from shard_coordinator import LoadRecorder
from tests.client.assignments import to_run
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until

async def main():
    fake, recorder = FakeCoordinator(), LoadRecorder()
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(leave_timeout_s=0.1) as executor:
        shard = await until(lambda: executor.owned("a"))
        section = recorder.busy("a")
        with recorder._lock, shard._state.meter._lock:  # as if held by another thread
            child = os.fork()
            if child == 0:
                signal.alarm(5)  # kills the child if it deadlocks
                shard.add_load()
                with section, recorder.busy("b"):
                    os._exit(0)
        with section:  # the parent can still measure too
            shard.add_load()
        _, status = os.waitpid(child, 0)
        return os.waitstatus_to_exitcode(status)

sys.exit(asyncio.run(main()))
"""


@pytest.mark.heavy
def test_measuring_load_in_a_forked_child_does_not_deadlock():
    result = subprocess.run(
        [sys.executable, "-c", FORK_WHILE_HOLDING_LOAD_LOCKS], timeout=30, check=False
    )
    assert result.returncode == 0
