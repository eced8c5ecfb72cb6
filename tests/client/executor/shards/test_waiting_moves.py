"""A move waits for running work while the shard keeps serving.

Each test has a real node on virtual time. The executor "a" runs the shard "x", and "b" is idle.
"""

import asyncio
import contextlib
import re
import threading

import pytest

from shard_coordinator import LeaseLost, Misdirected, Switchboard
from shard_coordinator.executor.shards.events import AssignmentSet, SetArrived
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.protocol import Cursor

LIMIT_S = 300


class Fleet:
    """Two executors. `events` has their starts and stops, and the ends of jobs, in order."""

    def __init__(self, cluster: LocalCluster):
        self.cluster, self.events, self.tasks = cluster, [], []
        self.a, self.b = self._executor("a"), self._executor("b")

    def _executor(self, name):
        async def start(shard):
            self.events.append(f"{name} starts {shard.key}")

        async def stop(shard):
            self.events.append(f"{name} stops {shard.key}")

        return self.cluster.executor(
            name, on_start=start, on_stop=stop, finish_timeout_s=LIMIT_S, max_concurrent_callbacks=1
        )

    def spawn(self, work):
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    async def job(self, duration_s, shard=None):
        shard = shard or self.a.owned("x")
        try:
            with shard.in_use("a job"):
                await asyncio.sleep(duration_s)
                self.events.append("job done" if shard.may_act() else "job done without the shard")
        except LeaseLost:
            self.events.append("job interrupted")

    async def begin_move(self, key="x"):
        await self.cluster.operator().move_shard("test", key, "b", reason="test")

    async def count_interrupted(self):
        """Return the node's metric, once a heartbeat has had time to arrive."""
        await asyncio.sleep(3)
        response = await self.cluster.transport().request(
            "GET", f"{self.cluster.url}/metrics", headers={}, body=None, timeout_s=5
        )
        return float(re.search(rb"work_interrupted_total{.*} (.*)", response.body)[1])

    async def time_until(self, event):
        began_at = self.cluster.now()
        await self.cluster.until(lambda: event in self.events, within_s=2 * LIMIT_S)
        return self.cluster.now() - began_at


@pytest.fixture
async def fleet(shard_cluster: LocalCluster):
    fleet = Fleet(shard_cluster)
    async with fleet.a, fleet.b:
        await shard_cluster.place({"x": "a", "y": "a"})
        await shard_cluster.until(lambda: fleet.a.owned("x") and fleet.a.owned("y"))
        fleet.events.clear()
        yield fleet
        for task in fleet.tasks:
            task.cancel()


@pytest.mark.heavy
@pytest.mark.parametrize("has_election", [False, True])
async def test_a_move_waits_for_a_job_while_the_shard_serves(fleet: Fleet, has_election):
    job = fleet.spawn(fleet.job(120))
    await asyncio.sleep(1)
    await fleet.begin_move()
    if has_election:
        await fleet.cluster.elect()
    while not job.done():
        assert fleet.a.owned("x") is not None
        await asyncio.wait([job], timeout=0.2)
    assert await fleet.time_until("b starts x") < 1
    assert fleet.events == ["job done", "a stops x", "b starts x"]


@pytest.mark.heavy
async def test_a_job_that_outlasts_the_limit_is_cancelled_before_the_stop(fleet: Fleet):
    fleet.spawn(fleet.job(10_000))
    await fleet.begin_move()
    assert await fleet.time_until("b starts x") == pytest.approx(LIMIT_S, abs=2)
    assert fleet.events == ["job interrupted", "a stops x", "b starts x"]
    assert await fleet.count_interrupted() == 1


@pytest.mark.heavy
async def test_work_that_begins_just_before_the_limit_can_finish(fleet: Fleet):
    fleet.spawn(fleet.job(10_000))
    await fleet.begin_move()
    await asyncio.sleep(LIMIT_S - 1)
    fleet.spawn(fleet.job(15))
    await fleet.time_until("b starts x")
    assert fleet.events == ["job interrupted", "job done", "a stops x", "b starts x"]


async def test_a_waiting_shard_takes_the_epoch_of_a_move_that_begins_again(fleet: Fleet):
    shard, operator = fleet.a.owned("x"), fleet.cluster.operator()
    fleet.spawn(fleet.job(20))
    await operator.drain_executor("test", "a", reason="test")
    await asyncio.sleep(5)
    floor = shard.epoch
    fleet.cluster.cut("a")  # so that it misses the `run` between the two moves
    await operator.raise_epoch_floor(floor)  # withdraws the move, and the drain starts another
    await asyncio.sleep(1)
    fleet.cluster.heal("a")
    await fleet.cluster.until(lambda: shard.epoch > floor, within_s=5)
    await fleet.time_until("b starts x")
    assert fleet.events[-3:] == ["job done", "a stops x", "b starts x"]


@pytest.mark.heavy
async def test_a_withdrawn_move_opens_the_shard_and_forgets_its_limit(fleet: Fleet):
    shard, operator = fleet.a.owned("x"), fleet.cluster.operator()
    job = fleet.spawn(fleet.job(LIMIT_S + 20))
    await operator.drain_executor("test", "a", reason="test")
    await asyncio.sleep(5)
    shard.activity.close()
    await operator.undrain_executor("test", "a")
    await fleet.cluster.until(lambda: fleet.a.owned("x"), within_s=5)
    assert not shard.is_wanted_elsewhere
    await job
    assert fleet.events[-1] == "job done"


async def test_a_waiting_stop_leaves_its_turn_to_others(fleet: Fleet):
    fleet.spawn(fleet.job(120))
    await fleet.begin_move("x")
    await fleet.begin_move("y")
    assert await fleet.time_until("b starts y") < 2


async def test_a_job_can_await_that_its_shard_is_wanted_elsewhere(fleet: Fleet):
    shard = fleet.a.owned("x")

    async def checkpointing_job():
        with shard.in_use():
            await shard.wanted_elsewhere()
            fleet.events.append(f"checkpoint may_act={shard.may_act()}")

    fleet.spawn(checkpointing_job())
    await asyncio.sleep(60)
    assert not shard.is_wanted_elsewhere
    await fleet.begin_move()
    assert await fleet.time_until("b starts x") < 1
    assert fleet.events == ["checkpoint may_act=True", "a stops x", "b starts x"]


@pytest.mark.parametrize(("duration_s", "within_s"), [(0.05, 1), (0.7, 4), (3, 10)])
async def test_a_shard_with_overlapping_requests_moves_and_none_fails(
    fleet: Fleet, duration_s, within_s
):
    async def here(shard):
        await asyncio.sleep(duration_s)
        return shard.may_act()

    async def there(_owner):
        return True

    async def send_requests(switchboard):
        while "b starts x" not in fleet.events:
            requests.append(fleet.spawn(switchboard.call("x", here, there)))
            await asyncio.sleep(duration_s / 3)

    requests = []
    async with fleet.cluster.router() as router:
        sender = fleet.spawn(send_requests(Switchboard(fleet.a, router)))
        await asyncio.sleep(2 * duration_s)
        await fleet.begin_move()
        assert await fleet.time_until("b starts x") < within_s
        await sender
        assert all(await asyncio.gather(*requests))


async def test_a_job_that_the_last_request_starts_is_waited_for(fleet: Fleet):
    shard = fleet.a.owned("x")
    with shard.in_use("the request"):
        await fleet.begin_move()
        await fleet.cluster.until(lambda: shard.activity.is_paused)
        fleet.spawn(fleet.job(60, shard))
    await fleet.time_until("b starts x")
    assert fleet.events == ["job done", "a stops x", "b starts x"]


async def test_a_loop_of_blocks_ends_after_its_current_block(fleet: Fleet):
    shard = fleet.a.owned("x")

    async def consume():
        with contextlib.suppress(Misdirected):
            while True:
                await fleet.job(10, shard)

    fleet.spawn(consume())
    await fleet.begin_move()
    await fleet.time_until("b starts x")
    assert fleet.events == ["job done", "a stops x", "b starts x"]


async def test_a_lost_lease_interrupts_a_job_for_which_a_move_waits(fleet: Fleet):
    fleet.spawn(fleet.job(10_000))
    await fleet.begin_move()
    await asyncio.sleep(20)
    fleet.cluster.cut("a")
    assert await fleet.time_until("b starts x") < 15
    assert [event for event in fleet.events if not event.endswith(" y")] == [
        "job interrupted",
        "a stops x",
        "b starts x",
    ]
    fleet.cluster.heal("a")


@pytest.mark.parametrize(("duration_s", "outcome"), [(19, "job done"), (60, "job interrupted")])
async def test_an_exit_gives_work_most_of_its_time_and_still_stops_every_shard(
    fleet: Fleet, duration_s, outcome
):
    fleet.spawn(fleet.job(duration_s))
    await asyncio.sleep(0)
    await fleet.a.leave()
    own = [event for event in fleet.events if not event.startswith("b ")]
    assert own == ["a stops y", outcome, "a stops x"]
    assert await fleet.count_interrupted() == (outcome == "job interrupted")


async def test_an_exit_admits_nothing_more_once_new_long_work_has_begun(fleet: Fleet):
    fleet.spawn(fleet.job(15))
    leaving = fleet.spawn(fleet.a.leave())
    await asyncio.sleep(3)
    fleet.spawn(fleet.job(15, fleet.a.owned("x") or pytest.fail("it closed too early")))
    await asyncio.sleep(1.2)
    assert fleet.a.owned("x") is None
    await leaving
    assert fleet.events.count("job done") == 2


async def test_an_overdue_release_leaves_most_of_the_lease_to_the_stop(fleet: Fleet):
    runner, shard = fleet.a._components.runner, fleet.a.owned("x")
    fleet.spawn(fleet.job(10_000))
    await asyncio.sleep(0)
    runner.renew(runner._clock(), 10, 2, runner.reconciler.cursor, overdue=["x"])
    await fleet.time_until("a stops x")
    assert fleet.events == ["job interrupted", "a stops x"]
    assert shard.lease_left_s > 6


async def test_a_recovery_does_not_make_a_balancing_move_required(fleet: Fleet):
    runner, shard = fleet.a._components.runner, fleet.a.owned("x")
    assigned = runner.reconciler.assigned
    entries = {**assigned.entries, "x": (shard.epoch, "release")}
    with shard.in_use():
        runner.feed(SetArrived(AssignmentSet(assigned.cursor, entries, {"x": "balance"})))
        runner.renew(runner._clock(), 10, 2, Cursor("recovered", 1))
        assert not shard.is_wanted_elsewhere


@pytest.mark.heavy
async def test_a_thread_that_outlasts_the_limit_is_reported_as_a_failed_stop(fleet: Fleet):
    block = fleet.a.owned("x").in_use()
    thread = threading.Thread(target=block.__enter__)
    thread.start()
    thread.join()
    await fleet.begin_move()
    await fleet.time_until("b starts x")
    events = (await fleet.cluster.operator().events("test")).events
    assert [event.shard for event in events if event.kind == "stop_failed"] == ["x"]
