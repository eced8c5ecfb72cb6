"""Random kills and pauses of real executor processes get no healthy shard parked as poison.

Three real nodes run with the default policy. Each executor is a tests/system/worker.py process,
which logs its starts and stops to a file.
"""

import asyncio
import contextlib
import random
import signal
import sys

import msgspec
import pytest

from shard_coordinator import Operator
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.system.worker import WorkerSettings
from tests.waiting import until

NAMESPACE = "work"
NAMES = [f"e{number}" for number in range(5)]
SHARDS = 40

pytestmark = [pytest.mark.slow, pytest.mark.timeout(480)]


def running_shards(log):
    """The shards whose last complete log line, "TIME EVENT KEY", is a start."""
    lines = [line.split() for line in log.read_text().split("\n")[:-1]]
    last = {key: event for _, event, key in lines if event in {"start", "stop"}}
    return [int(key) for key, event in last.items() if event == "start"]


@pytest.mark.parametrize("seed", [0, 1])
async def test_five_kills_and_pauses_in_three_minutes_park_no_shard(tmp_path, seed):
    rng, logs = random.Random(seed), {name: tmp_path / f"{name}.events" for name in NAMES}
    async with Processes(tmp_path) as processes, contextlib.AsyncExitStack() as stack:
        nodes = Nodes(tmp_path, processes)
        stack.push_async_callback(nodes.close_connections)
        operator = await stack.enter_async_context(Operator(nodes.urls))

        async def start(name):
            logs[name].write_text("")
            store = str(tmp_path / f"{name}.db")  # a paused process may hold its lock
            task = WorkerSettings(name, nodes.urls, NAMESPACE, store, str(logs[name]), pause_s=2.0)
            body = msgspec.json.encode(task).decode()
            await processes.start(name, [sys.executable, "-m", "tests.system.worker", body])

        def each_shard_runs_once():
            return sorted(key for log in logs.values() for key in running_shards(log)) == [
                *range(SHARDS)
            ]

        await nodes.start_all()
        await operator.create_namespace(NAMESPACE, kind="fixed", shard_count=SHARDS)
        for name in NAMES:
            await start(name)
        await until(each_shard_runs_once, 90)

        # Each fault lasts 15 s, longer than the lease, and is followed by 21 s of rest: 5 * 36 s.
        for fault in rng.sample(["kill"] * 3 + ["pause"] * 2, 5):
            name = rng.choice([name for name in NAMES if running_shards(logs[name])])
            if fault == "kill":
                await processes.kill(name)
                await asyncio.sleep(15)
                await start(name)
            else:
                processes.send_signal(name, signal.SIGSTOP)
                await asyncio.sleep(15)
                processes.send_signal(name, signal.SIGCONT)
            await asyncio.sleep(21)

        assert (await operator.events(NAMESPACE, kinds=["shard_parked"])).events == []
        await until(each_shard_runs_once, 60)
