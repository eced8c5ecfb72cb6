"""What an executor counts as requests, and what operators then see of them."""

import asyncio
import contextlib

import msgspec
import pytest

from coordinator.core.model.reports import RequestsReport
from shard_coordinator import Executor, Method, Switchboard, errors
from shard_coordinator.ownership.request_counts import RequestCounts
from shard_coordinator.testing import LocalCluster


class Counts(RequestCounts):
    now = 0.0

    def __init__(self):
        super().__init__(lambda: self.now, lambda key: key != "moved")

    def report_after(self, seconds):
        for _ in range(seconds):
            self.now += 1.0
            report = self.report()
        return report


def test_an_executor_without_requests_reports_nothing():
    assert Counts().report_after(100) is None


def test_the_report_has_the_worst_shards_and_a_size_that_nodes_accept():
    counts = Counts()
    for number in range(5000):
        counts.record(f"k{number}", f"method {number}", number / 1000)
        counts.record(f"k{number}", "bad\nname", None, "x" * 9999 if number < 50 else "")
    counts.record("k3", "poll", None, "postgres://app:hunter2@db/x is down")
    counts.record("moved", "m", 99.0, "it was here")
    body = msgspec.json.encode(counts.report_after(1))
    report = msgspec.json.decode(body, type=RequestsReport)
    assert len(body) < 8000
    assert {f"k{number}" for number in (3, *range(4990, 5000))} < report.shards.keys()
    assert "moved" not in report.shards
    assert report.shards["k3"].error.endswith("is down")
    assert b"hunter2" not in body
    assert report.median_shard_s == 2.5
    assert sum(one.count for one in report.methods.values()) == report.recent.count == 10_002


@pytest.mark.parametrize("at_s", [1, 39, 41, 79])
def test_a_request_is_shown_for_40_to_80_s_and_stays_in_the_totals(at_s):
    counts = Counts()
    counts.report_after(at_s)
    counts.record("acme", "m", 0.8, "no table")
    assert counts.report_after(39).shards["acme"].errors == 1
    report = counts.report_after(42)
    assert (report.shards, report.recent.count, report.methods["m"].errors) == ({}, 0, 1)


def test_requests_from_before_a_freeze_are_not_recent():
    counts = Counts()
    counts.record("acme", "m", 0.8)
    counts.now += 600
    assert counts.report().shards == {}


async def nothing(_shard):
    yield None


async def handle(shard, _items=None):
    await asyncio.sleep(0.8 if shard.key == "slow" else 0.01)
    if shard.key == "bad":
        raise LookupError("no table")


WORK = Method[str, None]("work", raises=(PermissionError,))
RAISED = {"declared": PermissionError, "misdirected": errors.Misdirected}


async def on_work(shard, error):
    await handle(shard)
    if error:
        raise RAISED[error]("no")


class Service:
    def __init__(self, cluster, executor, router, operator):
        self.cluster, self.executor, self.operator = cluster, executor, operator
        self.router = router
        self.switchboard = Switchboard(executor, router)

    async def by_call(self, key, error=""):
        with contextlib.suppress(errors.ShardCoordinatorError, PermissionError):
            await self.router.ask(key, WORK, error)

    async def by_batch(self, key):
        await self.executor.receive({key: 1}, handle)

    async def by_switchboard(self, key):
        await self.switchboard.call(key, here=handle, there=None)

    async def by_block(self, key):
        shard = self.executor.owned(key)
        with shard.in_use(), shard.in_use():
            await handle(shard)

    async def read(self, key):
        await self.cluster.advance(3)
        return await self.operator.shard("test", key)


@contextlib.asynccontextmanager
async def running_service(task=None):
    async with LocalCluster() as cluster:
        executor = Executor(cluster.endpoints, namespace="test", name="a", state=nothing)
        executor.serve(WORK)(on_work)
        if task is not None:
            executor.task(task)
        async with executor, cluster.router() as router, cluster.operator() as operator:
            await cluster.declare("slow", "bad", "fine", "unused")
            yield Service(cluster, executor, router, operator)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "way", [Service.by_call, Service.by_batch, Service.by_switchboard, Service.by_block]
)
async def test_each_way_shows_a_slow_and_a_failing_shard_until_their_repair(way):
    async with running_service() as service:
        for key in ["slow", "bad", "fine"] * 3:
            with contextlib.suppress(LookupError):
                await way(service, key)
        slow, bad, unused = [await service.read(key) for key in ("slow", "bad", "unused")]
        assert slow.requests.mean_s == pytest.approx(0.8, abs=0.01)
        assert slow.requests.median_shard_s == pytest.approx(0.01, abs=0.005)
        assert (bad.requests.errors, bad.requests.error_ratio) == (3, 1.0)
        assert bad.requests.last_error == "LookupError: no table"
        assert (bad.health, bad.failures) == ("running", 0)
        assert not any(hold.needs_attention for hold in await service.operator.holds())
        assert unused.requests is None
        total = unused.executor_requests
        assert (total.slowest.key, total.most_failing.key) == ("slow", "bad")
        assert total.per_s * total.window_s == pytest.approx(9)
        await service.cluster.advance(80)
        assert (await service.read("bad")).requests is None


async def test_a_declared_error_of_a_method_is_no_failure():
    async with running_service() as service:
        for error in ("", "", "declared", "misdirected"):
            await service.by_call("fine", error)
        requests = (await service.read("fine")).requests
        assert (requests.error_ratio, requests.last_error) == (0.25, "Misdirected: no")


async def test_the_blocks_of_a_task_are_no_requests():
    async def work(shard):
        while True:
            with shard.in_use():
                await asyncio.sleep(1)

    async with running_service(work) as service:
        assert (await service.read("fine")).executor_requests is None


async def test_a_rejected_request_is_not_counted_and_a_timeout_is_no_error():
    async with running_service() as service:
        fine = service.executor.owned("fine")
        with pytest.raises(errors.Misdirected), fine.in_use():
            raise errors.Misdirected("not here")
        fine.activity.close()
        with pytest.raises(errors.Misdirected), fine.in_use():
            pass
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(service.by_block("slow"), 0.5)
        assert (await service.read("fine")).requests is None
        slow = (await service.read("slow")).requests
        assert (slow.errors, round(slow.mean_s, 1)) == (0, 0.5)


async def test_the_figures_of_a_silent_executor_are_not_shown():
    async with running_service() as service:
        await service.by_batch("slow")
        assert (await service.read("slow")).requests is not None
        service.cluster.cut("a")
        await service.cluster.advance(3)
        shard = await service.read("slow")
        assert (shard.executor, shard.requests, shard.executor_requests) == ("a", None, None)
