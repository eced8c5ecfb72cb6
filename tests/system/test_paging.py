"""Each incident raises its alert once and no other page, and no healthy situation pages.

The real leader and kit run in virtual time, and promtool evaluates the rules on the leader's
metrics. Each row runs undisturbed, with missed scrapes, and with elections. One disturbance comes
before the alert is due, and one while it fires.
"""

import asyncio
import random
from collections.abc import Callable
from typing import NamedTuple

import pytest

from shard_coordinator import Executor, ShardRecord
from shard_coordinator.testing import LocalCluster
from tests.metrics.configs import ALERT_PREFIX
from tests.metrics.promtool import needs_promtool
from tests.system.metrics_recording import MetricsRecording

pytestmark = [needs_promtool, pytest.mark.timeout(600)]

SCRAPE_S = 15
POLICY = {"heartbeat_interval_s": 5, "lease_ttl_s": 25, "balancer": {"mode": "on"}}


class Fleet:
    """Workers whose task, start or job fails for the tenants in `broken`."""

    def __init__(self, cluster, *, size=4, tenants=20, place="task", poll_s=5, imported=False):
        self.cluster, self.place, self.poll_s, self.imported = cluster, place, poll_s, imported
        self.names = [f"w{number}" for number in range(size)]
        self.keys = [f"t{number}" for number in range(tenants)]
        self.workers, self.broken, self.unsaved, self.load = {}, set(), set(), 0.01
        self.rng = random.Random(1)

    async def begin(self):
        if self.imported:
            names = self.names * len(self.keys)
            rows = [ShardRecord(key=k, executor=n) for k, n in zip(self.keys, names, strict=False)]
            await self.cluster.operator().import_shards("test", rows, join_timeout_s=7200)
        else:
            await asyncio.gather(*map(self.start, self.names))
            await asyncio.sleep(70)

    async def start(self, name):
        async def keys():
            return self.keys

        def loads():
            return dict.fromkeys(worker.running(), self.load)

        options = {"keys": keys, "loads": loads, "capacity": 1.0, "host": name}
        options["rng"] = random.Random(self.rng.random())
        if self.place == "start":
            options |= {"on_start": self._connect, "on_stop": self._save}
        worker = Executor(self.cluster.endpoints, namespace="test", name=name, **options)
        if self.place == "task":
            worker.task(self._poll)
        elif self.place == "job":
            worker.job(every=20)(self.sync)
        self.workers[name] = await worker.__aenter__()

    async def stop(self, name):
        await self.workers.pop(name).__aexit__(None, None, None)

    async def sync(self, shard):
        if shard.key in self.broken:
            raise PermissionError("token revoked")

    async def _connect(self, shard):
        if shard.key in self.broken:
            await asyncio.sleep(30)
            raise TimeoutError

    async def _save(self, shard):
        if shard.key in self.unsaved:
            self.unsaved.clear()
            raise OSError("the save failed")

    async def _poll(self, shard):
        while True:
            await self.sync(shard)
            await asyncio.sleep(self.poll_s * self.rng.uniform(0.5, 1.5))


def fail(count):
    async def run(fleet):
        fleet.broken = set(fleet.keys[:count])

    return run


def join(*names):
    async def run(fleet):
        await asyncio.gather(*map(fleet.start, names))

    return run


async def broken_tenant_signs_up(fleet):
    fleet.broken.add("new")
    fleet.keys.append("new")


async def no_start_works(fleet):
    fleet.broken = set(fleet.keys)
    await broken_tenant_signs_up(fleet)


async def database_restarts(fleet):
    fleet.broken = set(fleet.keys)
    await asyncio.sleep(40)
    fleet.broken = set()


async def deploy(fleet):
    for name in fleet.names:
        await fleet.stop(name)
        await fleet.start(name)
        await asyncio.sleep(20)


async def save_fails(fleet):
    fleet.unsaved = set(fleet.keys)
    await fleet.stop("w0")


async def all_leave(fleet):
    await asyncio.gather(*map(fleet.stop, fleet.names))


def cut(count):
    async def run(fleet):
        for name in fleet.names[:count]:
            fleet.cluster.cut(name)

    return run


def overload(*, busy_s, calm_s):
    async def run(fleet):
        while True:
            for used, seconds in ((1.4, busy_s), (0.5, calm_s)):
                fleet.load = used * len(fleet.names) / len(fleet.keys)
                await asyncio.sleep(seconds)

    return run


class Row(NamedTuple):
    event: Callable
    alert: str | None
    due_s: int
    """When the alert must fire, or for how long a healthy fleet is watched."""
    fleet: dict = {}  # noqa: RUF012


SMALL = {"size": 2, "tenants": 8, "place": "start"}
ROWS = {
    "outage": Row(fail(20), "ShardsFailing", 105),
    "outage that spreads slowly": Row(fail(20), "ShardsFailing", 135, {"poll_s": 120}),
    "outage of the only tenant": Row(fail(1), "ShardsFailing", 105, {"tenants": 1, "size": 2}),
    "a third of the tenants fail": Row(fail(7), "ShardsFailing", 105),
    "every job fails": Row(fail(20), "ShardsFailing", 120, {"place": "job"}),
    "no start works": Row(no_start_works, "Unassigned", 210, {"place": "start"}),
    "no start works on the only worker": Row(
        no_start_works, "Unassigned", 210, SMALL | {"size": 1}
    ),
    "no worker is left": Row(all_leave, "Unassigned", 150),
    "every worker is silent": Row(cut(4), "MassFailure", 30),
    "a save fails": Row(save_fails, "StopFailed", 15, SMALL),
    "all names are wrong": Row(join("x0", "x1"), "Unassigned", 120, {"imported": True}),
    "one name is wrong": Row(join("w0", "x1"), "ImportUnmatched", 120, {"imported": True}),
    "one token is revoked": Row(fail(1), "Poison", 345, {"size": 8, "tenants": 32}),
    "three tokens are revoked": Row(fail(3), "Poison", 345),
    "a tenant fails on the only worker": Row(fail(1), "Poison", 345, {"size": 1}),
    "one start times out": Row(
        broken_tenant_signs_up, "Poison", 450, {"size": 8, "place": "start"}
    ),
    "one job fails": Row(fail(1), "JobsFailing", 360, {"place": "job"}),
    "overload with lulls": Row(overload(busy_s=540, calm_s=60), "ExecutorsSaturated", 1020, SMALL),
    "bursts": Row(overload(busy_s=120, calm_s=120), None, 1200, SMALL),
    "half adopted": Row(join("w0", "w1"), None, 120, {"imported": True}),
    "a deploy": Row(deploy, None, 60),
    "a worker is lost": Row(cut(1), None, 60),
    "the database restarts": Row(database_restarts, None, 60),
}
IN_EVERY_RUN = {"outage", "three tokens are revoked", "half adopted"}
PARAMETERS = [
    pytest.param(row, id=name, marks=pytest.mark.long if name in IN_EVERY_RUN else pytest.mark.slow)
    for name, row in ROWS.items()
]


def checks(row, *, due_s, end_s):
    firing = 'ALERTS{alertstate="firing"}'
    if row.alert is None:
        return [(f"count_over_time({firing}[1d])", end_s, [])]
    own = f'ALERTS{{alertstate="firing",alertname="{ALERT_PREFIX}{row.alert}"}}'
    pages = f'ALERTS{{alertstate="firing",severity="page",alertname!="{ALERT_PREFIX}{row.alert}"}}'
    ends = f"({own} offset {SCRAPE_S}s unless {own})[1h:{SCRAPE_S}s]"
    return [
        (own, due_s, [row.alert]),
        (f"count_over_time({ends})", end_s, []),
        (f"count_over_time({pages}[1d])", end_s, []),
    ]


@pytest.mark.parametrize("has_elections", [False, True], ids=["missed scrapes", "elections"])
@pytest.mark.parametrize("row", PARAMETERS)
async def test_who_is_alerted(tmp_path, row, has_elections):
    due_s = row.due_s + 90 * has_elections  # a new leader has to see the fault for itself
    minutes = due_s // 60 + 5
    async with LocalCluster(policy=POLICY) as cluster:
        fleet, recording = (
            Fleet(cluster, **row.fleet),
            MetricsRecording(cluster, tmp_path, SCRAPE_S),
        )

        async def elect():
            for instance, wait_s in (("n2", 43), ("n3", due_s - 19)):
                await asyncio.sleep(wait_s)
                recording.instance = instance
                await cluster.elect(4)  # one scrape finds no leader

        await fleet.begin()
        async with asyncio.TaskGroup() as tasks:
            event = tasks.create_task(row.event(fleet))
            if has_elections:
                tasks.create_task(elect())
            await recording.scrape_for(minutes)
            event.cancel()
        await asyncio.gather(*map(fleet.stop, [*fleet.workers]), return_exceptions=True)
    end_s = minutes * 60 - SCRAPE_S
    if not has_elections:
        missed = {due_s // SCRAPE_S - 3, due_s // SCRAPE_S + 4}
        recording.assert_alerts(checks(row, due_s=due_s + SCRAPE_S, end_s=end_s), missed)
    recording.assert_alerts(checks(row, due_s=due_s, end_s=end_s))
