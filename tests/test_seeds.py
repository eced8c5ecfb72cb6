"""A seed repeats a test in virtual time, and a failure names the seed."""

import asyncio
import os
import subprocess
import sys

import pytest

from shard_coordinator import Router
from shard_coordinator.testing import LocalCluster
from tests import seeds
from tests.fleet.harness import RunParameters, run_scenario
from tests.rig.releases import ROOT


async def retry_times():
    times = []
    async with LocalCluster() as cluster, Router(cluster.endpoints, namespace="test"):
        cluster.wire.observe = lambda *_: times.append(cluster.now())
        cluster.down()
        await asyncio.sleep(10)
    return times


def test_a_seed_decides_the_exact_times_of_retries():
    def play(seed):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(seeds, "SEED", seed)
            seeds.seed_test(patch)
            return asyncio.run(retry_times())

    first, other = asyncio.run(retry_times()), play("other")
    assert play(seeds.SEED) == first
    assert first[-1] - first[0] != pytest.approx(other[-1] - other[0])


def test_a_seed_decides_when_a_fleets_clock_starts(monkeypatch):
    starts = []

    async def record_start(fleet):
        starts.append(fleet.cluster.now())

    run_scenario(record_start, RunParameters())
    for seed in (seeds.SEED, "other", ""):
        monkeypatch.setenv("TEST_SEED", seed)
        run_scenario(record_start, RunParameters())
    in_test, same_seed, other_seed, no_seed = starts
    assert in_test == same_seed != other_seed
    assert no_seed < 1 < in_test


@pytest.mark.long
def test_a_failure_prints_its_seeds(tmp_path):
    (tmp_path / "test_it.py").write_text("def test_it(): assert False")
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--basetemp=temporary"],
        cwd=tmp_path,
        env=os.environ | {"TEST_SEED": "7", "PYTHONHASHSEED": "8", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "TEST_SEED=7 PYTHONHASHSEED=8 .venv/bin/python -m pytest test_it.py::" in run.stdout
