"""The blocking kit works when gevent has turned threads into greenlets."""

import importlib.util
import itertools
import re
import signal
import sys

import pytest

from shard_coordinator import Operator
from tests.docs.pages import ROOT
from tests.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not importlib.util.find_spec("gevent"), reason="run `make test-recipes`"),
]

WORKER = """
from gevent import monkey
monkey.patch_all()
import platform, sys, time

def record(step):
    with open(sys.argv[3], "a") as journal:
        journal.write(f"{{sys.argv[2]}}:{{step}} ")

def send_due_reports():
    record("began")
    platform.platform()  # starts a child process
    time.sleep(0.5)
    record("done")

{example}
run_worker(*sys.argv[1:3])
"""

# A task that blocks lets other greenlets run in the middle of its step.
BESIDE_A_BLOCKED_TASK = """
import asyncio
from shard_coordinator import Executor, LoadRecorder

async def main(endpoints, name):
    executor = Executor(
        endpoints, namespace="jobs", name=name, keys=["reports"], recorder=LoadRecorder()
    )

    @executor.task
    def poll(shard):
        shards.append(shard)
        while not shard.wait_for_stop(0.1):
            with shard.in_use():
                send_due_reports()

    async with executor:
        signalled = asyncio.create_task(executor.run_until_signalled())
        while not signalled.done():
            time.sleep(0.05)
            await asyncio.sleep(0.01)
            for shard in shards:
                try:
                    shard.wait_for_stop(0.01)
                except RuntimeError:
                    continue
                raise AssertionError("wait_for_stop() has blocked the event loop")

shards = []
run_worker = lambda *arguments: asyncio.run(main(*arguments))
"""


@pytest.mark.parametrize("source", [None, BESIDE_A_BLOCKED_TASK], ids=["guide", "blocked task"])
async def test_a_plain_task_runs_moves_and_exits(servers, source):
    page = (ROOT / "docs/workers/tasks.md").read_text()
    example = source or re.search(r"```python thread\n(.*?)```", page, re.DOTALL)[1]
    journal, processes = servers.folder / "journal", servers.processes
    journal.touch()

    async def start(name):
        arguments = [WORKER.format(example=example), servers.endpoints, name, str(journal)]
        await processes.start(name, [sys.executable, "-c", *arguments])

    async def wait_for_work_on(name):
        def has_worked():
            assert "Traceback" not in servers.read_log(name), servers.read_log(name)
            return journal.read_text().count(f"{name}:done") >= 3

        await until(has_worked, within_s=120)

    await servers.start_dev_node()
    async with Operator(servers.endpoints, timeout_s=60) as operator:
        await operator.create_namespace("jobs", policy={"balancer": {"mode": "off"}})
    await start("a")
    await wait_for_work_on("a")
    await start("b")
    for name in "ab":
        await wait_for_work_on(name)
        processes.send_signal(name, signal.SIGTERM)
        assert await processes.running[name].wait() == 0, servers.read_log(name)
        assert "Traceback" not in servers.read_log(name)
    names, steps = zip(*(word.split(":") for word in journal.read_text().split()), strict=True)
    assert [name for name, _ in itertools.groupby(names)] == ["a", "b"]
    assert steps == ("began", "done") * (len(steps) // 2)
