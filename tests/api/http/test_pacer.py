"""`ResponsePacer` limits the work on large responses, per loop iteration and per second."""

import asyncio

import pytest

from coordinator.api.http.pacer import BURST_S, FREE_ROWS, ITERATION_ROWS, ROWS_PER_S, ResponsePacer
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_a_full_iteration_takes_only_small_work():
    pacer = ResponsePacer()
    assert pacer.take(ITERATION_ROWS)
    assert not pacer.take(FREE_ROWS + 1)
    assert pacer.take(FREE_ROWS)
    await asyncio.sleep(0)
    assert pacer.take(FREE_ROWS + 1)


@pytest.mark.parametrize(("work_s", "expected_s"), [(BURST_S, 0), (BURST_S + 3, 3)])
async def test_only_work_beyond_a_burst_is_slowed(work_s, expected_s):
    pacer, loop = ResponsePacer(), asyncio.get_running_loop()
    began_at, count = loop.time(), int(work_s * ROWS_PER_S / 1_000)
    await asyncio.gather(*(pacer.wait("routes", 1_000) for _ in range(count)))
    assert loop.time() - began_at == pytest.approx(expected_s, abs=0.05)


@pytest.mark.parametrize(("work", "rows"), [("assignments", 2_000), ("sending", 200)])
async def test_other_work_does_not_wait_for_a_long_queue(work, rows):
    pacer = ResponsePacer()
    tables = [asyncio.create_task(pacer.wait("sending", 2_000)) for _ in range(500)]
    await asyncio.sleep(0)
    await pacer.wait(work, rows)
    assert sum(table.done() for table in tables) < 10
    await asyncio.gather(*tables)


async def test_cancelled_requests_use_no_budget():
    pacer, loop = ResponsePacer(), asyncio.get_running_loop()
    began_at = loop.time()
    *gone, last = [asyncio.create_task(pacer.wait("sending", ROWS_PER_S)) for _ in range(50)]
    await asyncio.sleep(0)
    for request in gone:
        request.cancel()
    await last
    assert loop.time() == began_at


async def test_assignments_wait_for_the_budget_and_miss_no_change_meanwhile(monkeypatch):
    monkeypatch.setattr("coordinator.api.http.pacer.FREE_ROWS", 0)
    monkeypatch.setattr("coordinator.api.http.pacer.BURST_S", 0)
    monkeypatch.setattr("coordinator.api.http.pacer.ROWS_PER_S", 1)

    async def do_nothing(_shard):
        pass

    async with (
        LocalCluster() as cluster,
        cluster.executor("e1", on_start=do_nothing, on_stop=do_nothing) as executor,
    ):
        for key in "abc":
            await cluster.declare(key)
            await cluster.advance(0.2)
        assert (set(cluster.owners()), set(executor.running())) == (set("abc"), {"a"})
        await cluster.advance(0.5)
        assert set(executor.running()) == set("abc")
