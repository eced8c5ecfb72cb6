"""Requests that hang, time out or are refused show in their shard's figures."""

import asyncio
import contextlib

import msgspec
import pytest

from coordinator.core.model.reports import RequestsReport
from shard_coordinator import Method, Stream
from shard_coordinator.ownership.request_counts import RequestCounts, for_older_leader
from shard_coordinator.testing import LocalCluster

WORK = Method[float, int]("work")
TICKS = Stream[float, int]("ticks")


class Service:
    """Each call takes as many seconds as its request says."""

    def __init__(self, cluster, executor, router, operator):
        self.cluster, self.executor = cluster, executor
        self.router, self.operator = router, operator
        self.tasks = []

    def start(self, work):
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    async def figures_after(self, seconds):
        await self.cluster.advance(seconds)
        return (await self.operator.shard("test", "k")).requests


async def sleep(_shard, seconds):
    await asyncio.sleep(seconds)
    return 1


async def tick(_shard, seconds):
    while True:
        await asyncio.sleep(seconds)
        yield 1


@contextlib.asynccontextmanager
async def running_service(**limits):
    async with LocalCluster() as cluster, cluster.router() as router:
        executor = cluster.executor("a")
        executor.serve(WORK, **limits)(sleep)
        executor.serve(TICKS)(tick)
        async with executor, cluster.operator() as operator:
            await cluster.declare("k")
            service = Service(cluster, executor, router, operator)
            yield service
            for task in service.tasks:
                task.cancel()
            await asyncio.gather(*service.tasks, return_exceptions=True)


def counts_of(figures):
    return round(figures.per_s * figures.window_s), figures.errors, figures.running


async def in_block(service):
    with service.executor.owned("k").in_use():
        await asyncio.sleep(20)


WAYS = {
    "call": lambda service: service.router.ask("k", WORK, 20.0),
    "batch": lambda service: service.executor.receive({"k": 20.0}, sleep),
    "block": in_block,
}


@pytest.mark.parametrize("way", WAYS)
async def test_quick_requests_do_not_hide_one_that_hangs(way):
    async with running_service() as service:
        await asyncio.gather(*(service.router.ask("k", WORK, 0.0) for _ in range(50)))
        service.start(WAYS[way](service))
        during = await service.figures_after(10)
        assert counts_of(during) == (50, 0, 1)
        assert 7 < during.mean_s == during.max_s == during.median_shard_s <= 10
        after = await service.figures_after(15)
        assert counts_of(after) == (51, 0, 0)
        assert after.mean_s == pytest.approx(20 / 51, abs=0.01)


@pytest.mark.parametrize(("way", "errors"), [("call", 0), ("batch", 1), ("block", 0)])
async def test_only_a_cancelled_batch_may_have_timed_out(way, errors):
    async with running_service() as service:
        request = service.start(WAYS[way](service))
        await service.cluster.advance(5)
        request.cancel()
        assert counts_of(await service.figures_after(20)) == (1, errors, 0)


async def test_each_timeout_and_refusal_is_one_error():
    async with running_service(max_calls_per_shard=2) as service:
        for _ in range(5):
            service.start(service.router.ask("k", WORK, 15.0, timeout_s=3))
        during = await service.figures_after(10)
        assert counts_of(during) == (5, 5, 2)
        assert during.last_error == "no answer within its caller's 3 s"
        assert counts_of(await service.figures_after(10)) == (5, 5, 0)


@pytest.mark.parametrize(
    ("method", "request_", "error"),
    [
        (Method[float, str]("work"), 0.0, "its response does not fit"),
        (Method[str, int]("work"), "soon", "its owner cannot read it"),
        (Method[float, int]("other work"), 0.0, "its owner has no handler"),
    ],
)
async def test_a_call_that_does_not_fit_its_owner_is_an_error(method, request_, error):
    async with running_service() as service:
        service.start(service.router.ask("k", method, request_))
        figures = await service.figures_after(5)
        assert counts_of(figures) == (1, 1, 0)
        assert error in figures.last_error


async def test_streams_are_counted_and_are_neither_slow_nor_failing():
    async def read(seconds):
        async for _ in service.router.stream("k", TICKS, seconds, timeout_s=3):
            pass

    async with running_service() as service:
        readers = [service.start(read(seconds)) for seconds in (2.0, 1000.0)]
        for count in (2, 1, 0):
            await service.cluster.advance(10)
            figures = (await service.operator.executor("test", "a")).requests
            assert (figures.streams, figures.errors, figures.mean_s) == (count, 0, None)
            if readers:
                readers.pop().cancel()


def test_an_older_leader_gets_the_ages_without_the_new_field():
    report = RequestCounts(lambda: 0.0, bool).report([("k", 4.0), ("k", 8.0)], streams=1)
    assert msgspec.convert(msgspec.to_builtins(report), RequestsReport).recent.running == 2
    figures = msgspec.to_builtins(for_older_leader(report))
    expected = {"count": 0, "timed": 2, "total_s": 12.0, "max_s": 8.0}
    assert figures["recent"] == figures["shards"]["k"] == expected
    assert "streams" not in figures


def test_equal_shards_do_not_take_turns_in_the_list():
    now = [0.0]
    counts, listed = RequestCounts(lambda: now[0], bool), set()
    for turn in range(15):
        for number in range(15):
            counts.record(f"k{number}", "m", 0.0066 if number == turn else 0.006)
        now[0] += 1
        listed |= counts.report().shards.keys()
    assert len(listed) == 10
