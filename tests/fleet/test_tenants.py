"""How fast workers that run a task per tenant get their share, in virtual time."""

import asyncio

import pytest

from coordinator.core.balancing.decisions import passes
from coordinator.core.planner import plan_incrementally
from tests.fleet.tenants import NAMESPACE, tenant_fleet

pytestmark = pytest.mark.long


@pytest.mark.parametrize("load", [None, 0.0001, 0.005], ids=["no load", "quiet", "busy"])
async def test_an_added_worker_has_its_share_within_two_seconds(load):
    async with tenant_fleet(240, load=load) as fleet:
        await fleet.start("added")
        await asyncio.sleep(2)
        assert 76 <= fleet.counts["added"] == fleet.start_count <= 80


async def test_a_quiet_fleet_is_even_soon_after_a_deploy_and_is_not_filled_during_it():
    async with tenant_fleet(120, load=0.0001, workers=4) as fleet:
        for name, worker in list(fleet.workers.items()):
            await asyncio.sleep(5)
            await worker.leave()
            await fleet.start(name)
        await asyncio.sleep(19)
        assert set(fleet.counts.values()) == {30}
        assert fleet.start_count <= 1.5 * 120


@pytest.mark.parametrize(
    ("limits", "count"),
    [
        ({"max_in_flight": 3}, 6),
        ({"max_in_flight_per_executor": 3}, 6),
        ({"max_in_flight_per_executor": 4}, 8),
        ({"max_in_flight": 32}, 64),
        ({"max_in_flight": 32, "max_in_flight_per_executor": 4}, 8),
        ({"max_in_flight": 256}, 80),
        ({"max_in_flight_per_executor": 256}, 80),
        ({"max_in_flight": 256, "fixed_limits": "auto"}, 8),  # as 0.6.0 stored it
    ],
)
async def test_a_limit_of_the_user_holds_and_caps_only_itself(limits, count):
    async with tenant_fleet(240, **limits) as fleet:
        await fleet.start("added")
        await asyncio.sleep(3.5)  # a limit allows that many moves in each heartbeat interval
        assert fleet.counts["added"] == count


async def test_tenants_that_load_slowly_do_not_pile_up_at_their_connection_pool():
    pool, waits_s = asyncio.Semaphore(5), []

    async def load_state(shard):
        began_at = fleet.cluster.now()
        with shard.in_use():
            async with pool:
                waits_s.append(fleet.cluster.now() - began_at)
                await asyncio.sleep(2)

    async with tenant_fleet(120) as fleet:
        fleet.load_state = load_state
        await fleet.start("added")
        await asyncio.sleep(30)
        assert fleet.counts["added"] == 40
        assert max(waits_s) < 2


async def test_a_worker_whose_tasks_fail_gets_few_tenants():
    tried = set()

    async def load_state(shard):
        tried.add(shard.key)
        raise ConnectionError("no database")

    async with tenant_fleet(240) as fleet:
        fleet.load_state = load_state
        await fleet.start("added")
        await asyncio.sleep(3)
        assert 0 < len(tried) <= 12


async def test_a_worker_that_failed_under_too_many_starts_is_then_filled_slowly():
    pool = asyncio.Semaphore(5)

    async def load_state(shard):  # without `in_use`, so each start looks quick
        if fleet.cluster.owners(NAMESPACE).get(shard.key) == "added":
            async with asyncio.timeout(5), pool:
                await asyncio.sleep(2)

    async with tenant_fleet(180, workers=1) as fleet:
        fleet.load_state = load_state
        await fleet.start("added")
        await asyncio.sleep(40)
        assert fleet.counts["added"] < 45  # the others went back
        while fleet.counts["added"] < 90:
            assert fleet.counts.total() >= 160
            await asyncio.sleep(1)


@pytest.mark.parametrize(
    "disturb",
    [
        lambda cluster: cluster.elect(),
        lambda cluster: cluster.operator().drain_executor(NAMESPACE, "w0", reason="replaced"),
    ],
    ids=["election", "drain"],
)
async def test_a_disturbed_fill_is_completed(disturb):
    async with tenant_fleet(120, load=0.0001) as fleet:
        await fleet.start("added")
        await asyncio.sleep(0.45)
        await disturb(fleet.cluster)
        await asyncio.sleep(20)
        assert fleet.counts["added"] == fleet.counts["w1"]
        assert fleet.counts.total() == 120


async def test_a_fill_continues_if_its_moves_end_during_a_pass(monkeypatch):
    def slow_plan(*inputs):
        ends_at = fleet.cluster.now() + 0.4
        while fleet.cluster.now() < ends_at:
            fleet.cluster.block(0.005)
            yield passes.SLICE_WORK
        return (yield from plan_incrementally(*inputs))

    async with tenant_fleet(60, load=0.0001, max_in_flight=5, fixed_limits="both") as fleet:
        monkeypatch.setattr(passes, "plan_incrementally", slow_plan)
        await fleet.start("added")
        await asyncio.sleep(11)  # four moves for each heartbeat
        assert fleet.counts["added"] == 20
