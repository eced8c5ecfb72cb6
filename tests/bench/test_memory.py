"""The memory benchmark's workload, its limit and its count of lost time."""

import io
import json
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from bench.memory import command, fleet, worker
from bench.memory.command import FleetOutcome, Run
from bench.web.cache_app import KINDS, VALUE_BYTES
from tests.rig.releases import ROOT


def test_hashing_gives_each_worker_the_same_memory():
    sizes = list(worker.SIZE_MIB_BY_TENANT.values())
    assert [sum(sizes[index::3]) for index in range(3)] == [100, 100, 100]


@pytest.mark.parametrize("module", ["bench.memory.worker", "bench.errors.app"])
def test_a_restart_with_hashing_does_not_import_the_kit(module):
    code = f"import sys, {module}; print('shard_coordinator' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True) == "False\n"


async def test_only_a_worker_above_the_limit_is_killed_and_dead_tenants_lose_time(monkeypatch):
    # Eight tenants have started in each of three processes, of which the third has died.
    records = "".join(f"0 {1 + n % 3} start tenant-{n}\n" for n in range(24))
    signals = set()
    hosts = SimpleNamespace(pids={"a": 1, "b": 2}, send_signal=lambda *args: signals.add(args))
    limit = worker.LIMIT_MIB << 20
    monkeypatch.setattr(fleet, "resident_bytes", {1: limit, 2: limit + 1}.get)
    workers = fleet.Fleet("hashing", hosts, io.StringIO(records))
    assert await workers.enforce_limit(0.1) == pytest.approx(1 / 3)
    assert signals == {("b", signal.SIGKILL)}
    assert workers.killed_pids == {2}


def test_parked_tenants_add_up_over_the_runs():
    outcome = FleetOutcome([0.7, 0.8], kill_count=3, lost_share=0.25, parked_count=1)
    result = command.to_result([(Run("lost", "default"), outcome)] * 2, failures=[])
    assert [cell for _, cell in result.tables["memory"].lines] == ["3", "25 %", "2"]
    assert "75 % of their limit on average, and at most 80 %" in result.notes[0]


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_stored_value_has_the_stated_size(kind):
    text = json.dumps(KINDS[kind].new_items(), separators=(",", ":"))
    assert len(text) == pytest.approx(VALUE_BYTES, rel=0.01)
