"""The leader's benchmarks disturb the cluster as they say, and notice a blocked event loop."""

import subprocess
import sys
import time

import pytest

from bench.leader import busy, command
from bench.leader.timed_node import read_blocks
from tests.rig.results import Measurement

BLOCKING_PROGRAM = """
import asyncio, time
from bench.leader.timed_node import BlockTimer

__name__ = "coordinator.example"

def compute():
    ends_at = time.thread_time() + 0.2
    while time.thread_time() < ends_at:
        sum(range(100_000))

async def main():
    BlockTimer().start()
    compute()
    await asyncio.sleep(0.05)

asyncio.run(main())
"""


@pytest.mark.long
def test_a_block_is_logged_with_its_function(tmp_path):
    with (tmp_path / "n1.log").open("w") as log:
        subprocess.run(
            [sys.executable, "-c", BLOCKING_PROGRAM], stderr=log, check=True, timeout=120
        )
    longest, *_ = read_blocks(tmp_path, ["n1"], since=0)
    assert longest.cpu_s >= 0.2
    assert longest.where.startswith("compute < main")
    assert read_blocks(tmp_path, ["n1"], since=time.monotonic()) == []


@pytest.mark.slow
async def test_shards_move_and_starts_fail_in_the_busy_cluster(tmp_path):
    values = {row.name: row.value for row in await busy.run_round(tmp_path, is_quick=True)}
    assert values["Shards moved out of it"] > 0
    assert values["Failed starts"] > 0
    assert values.keys() >= command.MUST_BE_ZERO


async def test_an_election_fails_the_run_but_a_slow_read_does_not(tmp_path, monkeypatch):
    async def run_round(*_, **__):
        return [Measurement("Elections", 2, ""), Measurement("Slowest read", 5, "s")]

    monkeypatch.setitem(command.SCENES, "busy", run_round)
    result = await command.measure(tmp_path, "busy", rounds=1, is_quick=True)
    assert result.failures == ["Elections: 2"]
