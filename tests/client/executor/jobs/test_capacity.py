"""How jobs share a worker's slots, and how full they make it."""

import asyncio
import random
from collections import Counter
from contextlib import nullcontext

import pytest

from shard_coordinator.errors import Conflict
from tests.client.executor.jobs.site import DAY, running_site


def capacities(site):
    executors = site.cluster._node.state.namespaces["test"].executors
    return {name: one.profile.capacity for name, one in executors.items()}


async def utilisation(site):
    return (await site.cluster.operator().executor("test", "a")).utilisation


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "expected"), [({}, 0.2), ({"max_concurrent_jobs": 4}, 0.5), ({"capacity": 5}, 0.4)]
)
async def test_utilisation_is_the_share_of_slots_unless_a_capacity_is_declared(
    site, options, expected
):
    site.duration_s = lambda *_: 1
    await site.start("a", schedule={"every": 2}, **options)
    await site.declare(4)
    await site.cluster.advance(120)
    assert await utilisation(site) == pytest.approx(expected, rel=0.15)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "high_mark", "is_refused"),
    [({}, None, False), ({"capacity": 10}, None, True), ({}, 0.9, True)],
)
async def test_only_a_limit_that_the_user_has_set_refuses_a_drain(
    site, options, high_mark, is_refused
):
    operator = site.cluster.operator()
    await operator.change_policy("test", {"balancer": {"high_mark": high_mark}})
    site.duration_s = lambda *_: 7
    await site.start("a", "b", schedule={"every": 10}, **options)
    await site.declare(20)
    await site.cluster.advance(90)
    assert await utilisation(site) > 0.55
    with pytest.raises(Conflict, match="of their capacity") if is_refused else nullcontext():
        await operator.drain_executor("test", "a", reason="reboot")


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "tenants", "severity"),
    [({}, 10, "notice"), ({"capacity": 10}, 10, "blocking"), ({}, 30, "blocking")],
)
async def test_full_slots_fail_no_check_while_runs_keep_up(site, options, tenants, severity):
    site.duration_s = lambda *_: 9.8
    await site.start("a", schedule={"every": 10}, **options)
    await site.declare(tenants)
    await site.cluster.advance(126)
    holds = await site.cluster.operator().holds()
    assert [hold.severity for hold in holds if hold.kind == "saturated"] == [severity]


@pytest.mark.heavy
@pytest.mark.parametrize(("idle_jobs", "options"), [(0, {}), (5, {}), (5, {"capacity": 10})])
async def test_saturation_names_the_reservation_while_slots_are_idle(site, idle_jobs, options):
    async def do_nothing(_shard):
        pass

    site.duration_s = lambda *_: 9.8
    worker = site.worker("a", {"every": 10}, **options)
    for number in range(idle_jobs):
        worker.job(every=3600, name=f"hourly{number}")(do_nothing)
    await site.enter(worker)
    await site.declare(30)
    await site.cluster.advance(126)
    [hold] = [one for one in await site.cluster.operator().holds() if one.kind == "saturated"]
    assert site.active.total() == 10 - idle_jobs
    assert ("reserved for idle jobs" in hold.message) == bool(idle_jobs)


async def test_idle_tenants_do_not_fill_a_worker(site):
    await site.start("a", schedule={"cron": "@yearly"}, max_concurrent_jobs=1)
    await site.declare(300)
    await site.cluster.advance(20)
    assert await utilisation(site) < 0.01


async def test_slots_count_only_once_they_do_for_all_workers(site):
    (old,) = await site.start("old", capacity=1)  # reports as 0.7.0 does
    await site.declare(2)
    await site.cluster.advance(5)
    await site.start("a", "b", "c")
    for _ in range(3):
        for _ in range(60):
            await asyncio.sleep(0.1)
            assert set(capacities(site).values()) == {1}
        await site.cluster.elect(1)
    await old.leave()
    await site.cluster.advance(20)
    assert capacities(site) == dict.fromkeys("abc", 10)


@pytest.mark.long
@pytest.mark.parametrize("phase_s", range(5))  # relative to the balancer's passes
async def test_no_tenant_moves_while_the_workers_adopt_their_slots_in_turn(phase_s):
    async with running_site(policy={"balancer": {"mode": "on"}}) as site:
        (old,) = await site.start("old", capacity=1)
        await site.cluster.operator().drain_executor("test", "old", reason="deploy", force=True)
        for name in "abc":
            await asyncio.sleep(2.6)
            await site.start(name)
        await site.declare(12)
        await site.cluster.advance(30)
        for number in range(3):
            owners = site.cluster.owners()
            await asyncio.sleep(phase_s)
            await old.leave()
            await site.cluster.advance(20)
            assert capacities(site) == dict.fromkeys("abc", 10)
            (old,) = await site.start("old", capacity=1)  # a rollback
            await site.cluster.advance(20)
            assert site.cluster.owners() == owners, number


@pytest.mark.parametrize("has_callback", [False, True])
async def test_slots_are_no_capacity_for_loads_in_another_unit(site, has_callback):
    async def measure(shard):
        shard.set_load(0.9)

    async def loads():
        return {"0": 0.9}

    for name in "ab":
        worker = site.worker(name, loads=loads if has_callback else None)
        if not has_callback:
            worker.job(every=DAY)(measure)
        await site.enter(worker)
    await site.declare(1)
    await site.cluster.advance(15)
    assert (capacities(site), await utilisation(site)) == ({"a": 1, "b": 1}, None)


@pytest.mark.long
async def test_light_tenants_spread_to_a_new_worker_and_then_stay():
    rng = random.Random(1)
    async with running_site(policy={"balancer": {"mode": "on"}}) as site:
        site.duration_s = lambda *_: rng.expovariate(50)
        await site.start("a", "b", schedule={"every": 60})
        await site.declare(60)
        await site.cluster.advance(120)
        await site.start("c", schedule={"every": 60})
        await site.cluster.advance(180)
        owners = site.cluster.owners()
        assert Counter(owners.values())["c"] >= 15
        await site.cluster.advance(600)
        assert site.cluster.owners() == owners


async def test_idle_jobs_reserve_one_slot_between_them(site):
    async def idle(_shard): ...

    site.duration_s = lambda *_: 1
    worker = site.worker("a")
    for name in "vwxyz":
        worker.job(cron="@monthly", name=name)(idle)
    await site.enter(worker)
    await site.declare(20)
    await site.cluster.advance(5)
    assert site.most_active == 9


@pytest.mark.heavy
@pytest.mark.parametrize("hours", ["*", "8"], ids=["hourly", "daily"])
@pytest.mark.parametrize("every", [30, lambda _: 30], ids=["constant", "own"])
async def test_jobs_that_hang_in_turn_leave_a_frequent_job_its_slot(site, every, hours):
    begun = set()

    async def hang(_shard, due):
        begun.add(due.minute)
        await asyncio.sleep(999)

    worker = site.worker("a", {"every": every})
    for minute in "123":
        worker.job(cron=f"{minute} {hours} * * *", name=minute)(hang)
    await site.enter(worker)
    await site.declare(12)
    await site.cluster.advance(250)
    assert min(map(len, site.done.values())) >= 9
    assert begun == ({1, 2, 3} if hours == "*" else {1, 2})
