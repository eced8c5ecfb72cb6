"""Heartbeats omit unchanged shards, and list them at once when the leader needs them.

A *report* is a heartbeat that lists the shards and their loads. While nothing changes, one is due
every 10 s, which is every fifth heartbeat. Each test has a real node on virtual time, and the
executor "a" with the shards "0" to "3", each of load 0.1.

Among the executor's options, `backlog` returns the user's figure for queued work, and `loads` the
load of each shard. `shard.in_use()` marks a shard as serving a connection.
"""

import asyncio
import json
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from shard_coordinator import LoadRecorder
from shard_coordinator.executor.loads.report_schedule import Report
from shard_coordinator.executor.shards.reconciler import Reconciler
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.protocol import Heartbeat, HeldShard, ProcessSignals


class Service:
    """Supplies an executor's callbacks, and also acts as its transport to record the heartbeats.

    With `is_old_node`, responses lack the fields that older releases do not send.
    """

    def __init__(self, cluster):
        self.cluster, self.inner = cluster, cluster.transport()
        self.close = self.inner.close
        self.is_old_node = False
        self.shards = {}
        self.stop_count = 0
        self.heartbeats = []
        self.heartbeat_times = []

    async def start(self, shard):
        self.shards[shard.key] = shard
        shard.set_load(0.1)

    async def stop(self, _shard):
        self.stop_count += 1

    async def request(self, method, url, **options):
        if not url.endswith("/heartbeat"):
            return await self.inner.request(method, url, **options)
        self.heartbeats.append(json.loads(options["body"]))
        self.heartbeat_times.append(self.cluster.now())
        response = await self.inner.request(method, url, **options)
        if not self.is_old_node:
            return response
        body = json.loads(response.body)
        del body["report_interval_s"], body["release_timeout_s"]
        return replace(response, body=json.dumps(body).encode())

    async def wait_for_report(self):
        """Return just after a periodic report, when the next one is furthest away."""
        self.heartbeats.clear()
        await self.cluster.until(lambda: any(self.report_flags))
        await asyncio.sleep(0.1)
        self.heartbeats.clear()
        self.heartbeat_times.clear()

    async def wait_for_heartbeats(self, total):
        await self.cluster.until(lambda: len(self.heartbeats) == total)

    @property
    def report_flags(self):
        """For each recorded heartbeat, whether it was a report."""
        return ["shards" in body for body in self.heartbeats]

    @property
    def reported_totals(self):
        """The total load in each recorded report."""
        reports = (body["shards"] for body in self.heartbeats if "shards" in body)
        return [sum(held.get("load", 0.0) for held in report.values()) for report in reports]


@asynccontextmanager
async def settled_service(**options):
    """Yield a service just after a periodic report, with its recorded heartbeats cleared."""
    async with LocalCluster(shard_count=4) as cluster:
        service = Service(cluster)
        async with cluster.executor(
            "a", on_start=service.start, on_stop=service.stop, transport=service, **options
        ):
            await asyncio.sleep(40)  # until the starts no longer cause extra reports
            await service.wait_for_report()
            yield service


async def test_one_heartbeat_in_five_lists_the_shards_and_all_carry_the_backlog():
    async with settled_service(backlog=lambda: 3.0) as service:
        await service.wait_for_heartbeats(total=10)
        assert service.report_flags == [False, False, False, False, True] * 2
        assert service.reported_totals == pytest.approx([0.4, 0.4])
        assert {body["process"]["backlog"] for body in service.heartbeats} == {3.0}


async def test_a_small_change_is_averaged_into_the_periodic_report():
    loads_by_key = {"0": 1.0}  # with a `loads` callback, the shards' own 0.1 is not reported
    async with settled_service(loads=lambda: loads_by_key) as service:
        loads_by_key["0"] = 1.05
        await asyncio.sleep(4.5)
        loads_by_key["0"] = 1.0
        await service.cluster.until(lambda: service.reported_totals)
        # The report was the usual fifth heartbeat, so the change caused no early one.
        assert len(service.heartbeats) == 5
        # The load was 1.05 for about half of the period, and 1.0 for the rest.
        assert 1.005 < service.reported_totals[0] < 1.045


@pytest.mark.parametrize(
    "change",
    [lambda shard: shard.set_load(0.2), lambda shard: shard.set_memory(5)],
    ids=["load", "memory"],
)
async def test_after_a_change_every_heartbeat_is_a_report_for_one_report_interval(change):
    async with settled_service() as service:
        change(service.shards["0"])
        await service.wait_for_heartbeats(total=10)
        assert all(service.report_flags[:5])
        assert not all(service.report_flags[5:])


async def test_idle_shards_are_visited_only_for_a_report_and_a_rise_in_cpu_causes_one(monkeypatch):
    cpu_s, visits, held = 0.0, [], Reconciler.held
    recorder = LoadRecorder(cpu_clock=lambda: cpu_s)
    async with settled_service(recorder=recorder) as service:
        for shard in service.shards.values():
            shard.set_load(0.0)
        await asyncio.sleep(40)
        await service.wait_for_report()
        monkeypatch.setattr(Reconciler, "held", lambda self: visits.append(self) or held(self))
        await service.wait_for_heartbeats(total=2)
        assert not visits
        with recorder.busy("1"):
            cpu_s += 3.0
        await service.wait_for_heartbeats(total=3)
        assert service.reported_totals == pytest.approx([0.5], rel=0.15)  # over three heartbeats


async def test_heartbeats_list_a_shard_as_connected_while_its_in_use_block_is_open():
    async with settled_service() as service:
        with service.shards["2"].in_use():
            await service.wait_for_heartbeats(total=2)
        await service.wait_for_heartbeats(total=3)
        assert all(service.report_flags)
        # "connected" lists the shards that have an open connection.
        assert [body.get("connected") for body in service.heartbeats] == [["2"], ["2"], None]


async def test_a_change_that_is_tiny_for_the_capacity_waits_for_the_periodic_report():
    async with settled_service(capacity=100.0) as service:
        service.shards["0"].set_load(0.5)
        await service.wait_for_heartbeats(total=3)
        assert not any(service.report_flags)


def test_the_cpu_of_a_large_report_does_not_cause_the_next():
    shards = {str(key): HeldShard(1, 0.0) for key in range(2500)}
    report = Report.of(Heartbeat(incarnation="i", sequence=1, shards=shards, capacity=1.0))
    assert report.covers(0.02)
    assert not report.covers(0.03)


async def test_a_nearly_full_executor_always_reports():
    # Nearly full means above 85 % of the capacity. The four shards have a load of 0.4 in total.
    async with settled_service(capacity=0.45) as service:
        await asyncio.sleep(30)
        assert set(service.report_flags) == {True}


@pytest.mark.parametrize("event", ["election", "state loss", "older leader"])
async def test_a_leader_that_lacks_the_shard_list_gets_a_report_at_once(event):
    async with settled_service() as service:
        if event == "election":
            await service.cluster.elect(seconds=0.1)
        elif event == "state loss":
            await service.cluster.forget()
        else:
            service.is_old_node = True
        await asyncio.sleep(30)
        # The first heartbeat omits the shards, and a report follows without the usual interval.
        assert service.report_flags[:2] == [False, True]
        first_at, second_at = service.heartbeat_times[:2]
        assert second_at - first_at < 0.1
        # Only an older leader needs the list in every heartbeat.
        assert all(service.report_flags[1:]) == service.is_old_node
        assert service.stop_count == 0
        assert service.cluster.owners() == dict.fromkeys("0123", "a")


async def test_a_failed_heartbeat_is_followed_by_a_report():
    async with settled_service() as service:
        service.cluster.drop_heartbeats("a")
        await service.wait_for_heartbeats(total=2)
        service.cluster.heal("a")
        assert service.report_flags == [False, True]


@pytest.mark.parametrize(("busy_ratio", "can_wait"), [(0.8, True), (0.9, False)])
def test_a_worker_with_little_time_left_reports_even_unchanged_loads(busy_ratio, can_wait):
    process = ProcessSignals(busy_ratio=busy_ratio)
    report = Report.of(Heartbeat(incarnation="i", sequence=1, shards={}, process=process))
    assert report.repeats(report) == can_wait
