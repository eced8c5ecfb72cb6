"""Random kills and pauses of real executor processes get no healthy shard parked as poison.

Three real nodes run with the default policy. Each executor is a tests/system/worker.py process,
whose shards keep writing to a SQLite store. It logs their starts and stops to an events file.
"""

import asyncio
import random
import signal
import sys

import msgspec
import pytest

from shard_coordinator import Operator
from tests.rig.nodes import running_nodes
from tests.rig.processes import Processes
from tests.system.worker import WorkerSettings
from tests.waiting import until

NAMESPACE = "work"
EXECUTOR_NAMES = [f"e{number}" for number in range(5)]
SHARD_COUNT = 40
FAULTS = ["kill", "kill", "kill", "pause", "pause"]
FAULT_S = 15
"""Longer than the default lease."""
BETWEEN_FAULTS_S = 21
"""With this, the five faults take three minutes."""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(480)]


def running_shards(events_file):
    """Return the shards that were started and not stopped since. Lines are `TIME EVENT KEY`."""
    *complete_lines, _unfinished = events_file.read_text().split("\n")
    running = set()
    for line in complete_lines:
        _, event, key = line.split()
        if event == "start":
            running.add(int(key))
        elif event == "stop":
            running.discard(int(key))
    return running


@pytest.mark.parametrize("seed", [0, 1])
async def test_five_kills_and_pauses_in_three_minutes_park_no_shard(tmp_path, seed):
    rng = random.Random(seed)
    events_files = {name: tmp_path / f"{name}.events" for name in EXECUTOR_NAMES}
    async with (
        running_nodes(tmp_path) as nodes,
        Processes(tmp_path) as executors,
        Operator(nodes.urls) as operator,
    ):

        async def start_executor(name):
            events_files[name].write_text("")
            settings = WorkerSettings(
                name,
                nodes.urls,
                NAMESPACE,
                # Each has its own store, since a paused process may hold the store's lock.
                store=str(tmp_path / f"{name}.db"),
                events_file=str(events_files[name]),
                pause_s=2.0,  # between a shard's writes to the store
            )
            settings_json = msgspec.json.encode(settings).decode()
            await executors.start(
                name, [sys.executable, "-m", "tests.system.worker", settings_json]
            )

        def each_shard_runs_once():
            keys = []
            for events_file in events_files.values():
                keys += running_shards(events_file)
            return sorted(keys) == list(range(SHARD_COUNT))

        await operator.create_namespace(NAMESPACE, kind="fixed", shard_count=SHARD_COUNT)
        for name in EXECUTOR_NAMES:
            await start_executor(name)
        await until(each_shard_runs_once, within_s=90)

        for fault in rng.sample(FAULTS, len(FAULTS)):
            with_shards = [name for name in EXECUTOR_NAMES if running_shards(events_files[name])]
            name = rng.choice(with_shards)
            if fault == "kill":
                await executors.kill(name)
                await asyncio.sleep(FAULT_S)
                await start_executor(name)
            else:
                executors.send_signal(name, signal.SIGSTOP)
                await asyncio.sleep(FAULT_S)
                executors.send_signal(name, signal.SIGCONT)
            await asyncio.sleep(BETWEEN_FAULTS_S)

        assert (await operator.events(NAMESPACE, kinds=["shard_parked"])).events == []
        await until(each_shard_runs_once, within_s=60)
