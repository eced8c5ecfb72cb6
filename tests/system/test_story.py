"""A team adopts the coordinator for its tenants, on three real nodes and real worker processes.

Its workers pick their tenants by a hash, which leaves one process at 98 % while others idle. At no
step of the migration, or of the operation after it, may a tenant run twice or stay down.
"""

import asyncio
import itertools
import signal
import sys
import time
from collections import Counter
from functools import partial
from typing import NamedTuple

import pytest

from shard_coordinator import Operator
from shard_coordinator.wire.hashing import hashed
from tests.client.cli_run import run_shardctl
from tests.system import tenant_worker
from tests.system.cluster import NodeProcesses
from tests.system.tenant_worker import FIRST_FLEET, NAMESPACE

pytestmark = pytest.mark.timeout(900)

HASHED = {f"org-{number}": hashed(f"org-{number}", FIRST_FLEET) for number in range(32)}
HASHED_LOADS = dict(zip(FIRST_FLEET, (0.55, 0.98, 0.17, 0.27), strict=True))
LOW_MARK, HIGH_MARK = 0.65, 0.75
PATIENCE_S = 90.0  # for each step
DOWNTIME_MAX_S = 30.0
# The hours and minutes of a real policy, in seconds.
SETTINGS = (
    "heartbeat_interval_s=0.5",
    "balancer.mode=dry_run",
    f"balancer.low_mark={LOW_MARK}",
    f"balancer.high_mark={HIGH_MARK}",
    "balancer.interval_s=1",
    "balancer.smoothing_horizon_s=4",
    "balancer.cooldown_s=2",
    "balancer.move_budget_ratio=0.25",
    "balancer.budget_window_s=2",
)


class Note(NamedTuple):
    at: float
    worker: str
    event: str


class Team:
    """The team's table and workers. It knows what runs from the tenants' own notes."""

    def __init__(self, folder, processes, nodes, operator):
        self.folder, self.processes, self.nodes, self.operator = folder, processes, nodes, operator
        self.workers = []

    def query(self, statement, *arguments):
        return tenant_worker.query(self.folder, statement, *arguments)

    def add_tenant(self, tenant, load):
        self.query("INSERT INTO tenants VALUES (?, ?, 0)", tenant, load)

    async def shardctl(self, *arguments, status=0):
        options = ("--endpoints", ",".join(self.nodes.urls), "-n", NAMESPACE)
        result = await asyncio.to_thread(run_shardctl, *options, *arguments)
        assert status in {None, result.status}, result
        return result

    async def start(self, name, *, by_hash=False):
        command = [sys.executable, "-m", tenant_worker.__name__, str(self.folder), name]
        await self.processes.start(name, command if by_hash else [*command, *self.nodes.urls])
        self.workers.append(name)

    async def stop(self, name):
        self.processes.send_signal(name, signal.SIGTERM)
        await asyncio.wait_for(self.processes.running[name].wait(), PATIENCE_S)
        await self.processes.kill(name)  # only forgets it
        self.workers.remove(name)

    async def deploy(self):
        """Restart one worker after another, each when the one before has joined."""
        for name in list(self.workers):
            await self.stop(name)
            await self.start(name)
            await self.until(partial(self.has_joined, name))
            await self.until_all_work()

    async def has_joined(self, name):
        views = await self.operator.executors(NAMESPACE)
        return any(view.executor == name and not view.leaving for view in views)

    def notes(self, tenant):
        path = self.folder / f"{tenant}.events"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Note(float(at), worker, event) for at, worker, event in map(str.split, lines)]

    def owners(self, since=0.0):
        """Return the worker of each tenant that runs, and has worked since that time."""
        owners = {}
        for path in self.folder.glob("*.events"):
            for last in self.notes(path.stem)[-1:]:
                if last.event == "work" and last.at > since:
                    owners[path.stem] = last.worker
        return owners

    def loads(self):
        loads, owners = dict.fromkeys(self.workers, 0.0), self.owners()
        for tenant, load in self.query("SELECT id, load FROM tenants"):
            if owners.get(tenant) not in loads:
                return {"moving": float("inf")}
            loads[owners[tenant]] += load
        return loads

    def is_balanced(self, mark):
        loads = self.loads().values()
        return min(loads) > 0.0 and max(loads) <= mark + 0.01

    def starts(self, since):
        notes = (note for tenant in HASHED for note in self.notes(tenant))
        return [note for note in notes if note.event == "start" and note.at > since]

    async def until(self, condition):
        """Like `tests.waiting.until`, but it reads files less often and explains a timeout."""
        ends_at = time.monotonic() + PATIENCE_S
        while not (await result if asyncio.iscoroutine(result := condition()) else result):
            assert time.monotonic() < ends_at, f"loads: {self.loads()}, owners: {self.owners()}"
            await asyncio.sleep(0.25)

    async def until_all_work(self):
        now, tenants = time.monotonic(), set(tenant_worker.tenant_ids(self.folder))
        await self.until(lambda: self.owners(since=now).keys() == tenants)


@pytest.fixture
async def team(tmp_path, processes):
    async with (
        NodeProcesses(tmp_path, processes, has_journal=True) as nodes,
        Operator(nodes.urls, timeout_s=60) as operator,
    ):
        yield Team(tmp_path, processes, nodes, operator)


async def run_by_hash(team):
    team.query("PRAGMA journal_mode = WAL")
    team.query("CREATE TABLE tenants (id TEXT PRIMARY KEY, load REAL, is_broken INTEGER)")
    counts = Counter(HASHED.values())
    for tenant, worker in HASHED.items():
        team.add_tenant(tenant, HASHED_LOADS[worker] / counts[worker])
    for name in FIRST_FLEET:
        await team.start(name, by_hash=True)
    await team.until_all_work()


async def migrate(team):
    """Old and new workers run side by side, and each tenant stays where the hash put it."""
    placement = team.folder / "placement.csv"
    placement.write_text("key,executor\n" + "".join(f"{t},{w}\n" for t, w in HASHED.items()))
    await team.shardctl("namespace", "create", NAMESPACE, *(f"--set={item}" for item in SETTINGS))
    await team.shardctl("shard", "import", str(placement), "--join-timeout", "2h")
    await team.deploy()
    for tenant, worker in HASHED.items():
        assert {note.worker for note in team.notes(tenant)} == {worker}


async def observe_in_dry_run(team):
    async def has_proposed_moves():
        decisions = (await team.operator.balance_history(NAMESPACE)).decisions
        return any(decision.dry_run and decision.moves for decision in decisions)

    began_at = time.monotonic()
    await team.until(has_proposed_moves)
    assert team.starts(since=began_at) == []
    await team.deploy()
    await team.until(lambda: team.owners() == HASHED)


async def balance_by_water_marks(team):
    began_at = time.monotonic()
    await team.shardctl("namespace", "update", NAMESPACE, "--set", "balancer.mode=on")
    await team.until(lambda: team.is_balanced(LOW_MARK))
    moved = {tenant for tenant, worker in team.owners().items() if worker != HASHED[tenant]}
    assert {HASHED[tenant] for tenant in moved} == {"worker-1"}
    assert len(team.starts(since=began_at)) == len(moved)
    await team.deploy()
    await team.until(lambda: team.is_balanced(HIGH_MARK))


async def break_and_repair(team, tenant):
    async def is_shown_as_failing():
        view = await team.operator.shard(NAMESPACE, tenant)
        return view.health == "failing" and "refuses connections" in str(view.last_error)

    async def does_check_warn():
        result = await team.shardctl("cluster", "check", status=None)
        return tenant in result.out

    team.query("UPDATE tenants SET is_broken = 1 WHERE id = ?", tenant)
    await team.until(is_shown_as_failing)
    await team.until(does_check_warn)
    team.query("UPDATE tenants SET is_broken = 0 WHERE id = ?", tenant)
    await team.until_all_work()


async def add_and_remove(team, added, removed):
    async def has_shard_ended():
        return removed not in {view.key async for view in team.operator.shards(NAMESPACE)}

    team.add_tenant(added, 0.05)
    await team.nodes.kill(await team.nodes.wait_for_leader())
    await team.until_all_work()
    team.query("DELETE FROM tenants WHERE id = ?", removed)
    await team.until(has_shard_ended)
    assert team.notes(removed)[-1].event == "stop"


async def scale_out(team):
    team.query("UPDATE tenants SET load = load * 1.7")
    assert sum(load for (load,) in team.query("SELECT load FROM tenants")) > 4 * HIGH_MARK
    for name in ("worker-4", "worker-5"):
        await team.start(name)
    await team.until(lambda: team.is_balanced(HIGH_MARK))


async def test_no_tenant_runs_twice_or_stays_down(team):
    failing, added, removed = "org-3", "org-new", "org-7"
    await run_by_hash(team)
    await migrate(team)
    await observe_in_dry_run(team)
    await balance_by_water_marks(team)
    await break_and_repair(team, failing)
    await add_and_remove(team, added, removed)
    await scale_out(team)
    await team.until_all_work()

    for tenant in (*HASHED, added):
        notes = team.notes(tenant)
        assert "twice" not in {note.event for note in notes}, tenant
        times = [note.at for note in notes if note.event == "work"]
        downtime_s = max(later - earlier for earlier, later in itertools.pairwise(times))
        assert tenant == failing or downtime_s < DOWNTIME_MAX_S, tenant
