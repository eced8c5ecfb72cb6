"""Whoever follows docs/adoption.md with a running fleet never runs a tenant twice."""

import asyncio
import contextlib
from functools import partial

import pytest

from shard_coordinator.testing import LocalCluster
from tests.docs.adopting_fleet import (
    BLOCKS,
    JOIN_TIMEOUT_S,
    OLD,
    RESTRICTED,
    UNRESTRICTED,
    AdoptingFleet,
    shardctl,
)

STEP_COUNT = 11
"""The import, two deploys to four workers, the observation, and balancing."""
RECOVERY_S = 60


@pytest.fixture(autouse=True)
def folder_for_csv_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextlib.asynccontextmanager
async def old_fleet(seed=0):
    async with (
        LocalCluster(seed=seed, time_limit_s=20_000) as cluster,
        AdoptingFleet(cluster, seed).running() as fleet,
    ):
        yield fleet


async def until_all_run(fleet, within_s=RECOVERY_S):
    with contextlib.suppress(AssertionError):
        await fleet.cluster.until(lambda: not fleet.paused(), within_s=within_s)
    assert not fleet.ran_twice
    assert not fleet.paused()


# The page's steps


async def import_placement(fleet):
    await fleet.load("placement")["write_placement"]()
    await fleet.run("first-day")


async def switch_on(fleet):
    moved_before = fleet.moved()
    await fleet.run("switch-on")
    await fleet.cluster.until(lambda: len(fleet.moved() - moved_before) >= 3, within_s=1800)


async def move_back(fleet):
    await fleet.load("placement")["write_placement"]()
    written = fleet.tenants.keys() - fleet.revoked
    await fleet.run("move-back")
    async with asyncio.timeout(RECOVERY_S):
        while "already run elsewhere" in await fleet.run("check-back"):  # noqa: ASYNC110
            await asyncio.sleep(5)
    assert not fleet.moved() & written
    await fleet.run("unpin")
    assert not any(shard.pin for shard in await fleet.cluster.operator().export_shards("tenants"))


def deploy(fleet, names, kind):
    return [partial(fleet.replace, name, kind) for name in fleet.rng.sample(names, len(names))]


def steps_forward(fleet):
    return [
        partial(import_placement, fleet),
        *deploy(fleet, fleet.names, RESTRICTED),
        *deploy(fleet, fleet.names, UNRESTRICTED),
        partial(fleet.run, "look"),
        partial(switch_on, fleet),
    ]


def steps_back(fleet):
    if not (unrestricted := fleet.names_of(UNRESTRICTED)):
        return deploy(fleet, fleet.names_of(RESTRICTED), OLD)
    return [
        partial(move_back, fleet),
        *deploy(fleet, unrestricted, RESTRICTED),
        *deploy(fleet, fleet.names, OLD),
    ]


# What goes wrong between the steps


async def crash(fleet):
    await fleet.crash(fleet.rng.choice(fleet.names), down_s=fleet.rng.choice([1, 15, 45]))


async def elect(fleet):
    await fleet.cluster.elect(fleet.rng.choice([1, 3, 15]))


async def stall(_fleet):
    await asyncio.sleep(JOIN_TIMEOUT_S + 15)


async def restart_without_the_table(fleet):
    """The new process has no list of keys, so the kit starts whatever it gets."""
    name = fleet.rng.choice(fleet.names)
    fleet.is_table_down = True
    await fleet.replace(name, fleet.processes[name].kind)
    await asyncio.sleep(20)
    fleet.is_table_down = False


async def take_with_faults(fleet, steps):
    """Take the steps. Each kind of fault follows one of them, before its effects have ended."""
    faults = (crash, elect, stall, restart_without_the_table)
    step_by_fault = {fault: fleet.rng.choice(steps) for fault in faults if steps}
    for step in steps:
        await step()
        for fault in faults:
            if step_by_fault[fault] is step:
                await asyncio.sleep(fleet.rng.uniform(0, 5))
                await fault(fleet)
        await asyncio.sleep(fleet.rng.uniform(1, 10))
        await until_all_run(fleet)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.long if seed in (2, 6, 10) else pytest.mark.slow)
        for seed in range(STEP_COUNT)
    ],
)
async def test_an_attempt_a_rollback_and_a_second_attempt_run_no_tenant_twice(seed):
    """Each seed rolls back after another step."""
    async with old_fleet(seed) as fleet:
        first, second = steps_forward(fleet), steps_forward(fleet)
        assert len(first) == STEP_COUNT
        await take_with_faults(fleet, first[: seed % STEP_COUNT + 1])
        await take_with_faults(fleet, steps_back(fleet))
        assert fleet.names_of(OLD) == fleet.names
        if fleet.rng.random() < 0.5:
            await asyncio.sleep(RECOVERY_S)  # the lease of a crashed worker must end
            await fleet.run("clean-up")
        else:
            del second[0]  # the namespace of the first attempt needs no import
        await take_with_faults(fleet, second)
        assert max(fleet.longest_pause_s.values()) <= RECOVERY_S
        fleet.revoked.clear()
        await until_all_run(fleet, within_s=400)  # a parked tenant waits up to five minutes
        await fleet.cluster.until(lambda: fleet.owners().keys() == fleet.tenants.keys())


@pytest.mark.heavy
@pytest.mark.parametrize("has_check", [True, False])
@pytest.mark.parametrize("has_list", [True, False])
async def test_a_canary_can_go_back_only_with_the_check_in_the_task(
    has_list, has_check, monkeypatch
):
    if not has_check:
        unchecked = BLOCKS["worker"].replace("if not may_run(shard.key):", "if False:")
        monkeypatch.setitem(BLOCKS, "worker", unchecked)
    async with old_fleet() as fleet:
        await import_placement(fleet)
        for name in fleet.names[:3]:
            await asyncio.sleep(10)
            fleet.is_table_down = not has_list
            await fleet.replace(name, RESTRICTED)
        await asyncio.sleep(10)
        await fleet.replace(fleet.names[0], OLD)
        await asyncio.sleep(15)
        assert bool(fleet.ran_twice) != has_check


@pytest.mark.heavy
async def test_shard_delete_stops_a_deleted_tenant_that_a_restricted_worker_runs():
    async with old_fleet() as fleet:
        await import_placement(fleet)
        for name in sorted(fleet.names, key=fleet.old_owner("org-1").__eq__):  # its worker is last
            await asyncio.sleep(15)
            await fleet.replace(name, RESTRICTED)
        await asyncio.sleep(1)
        del fleet.tenants["org-1"]
        await asyncio.sleep(15)
        assert "org-1" in fleet.owners()
        command = f"--endpoints {fleet.cluster.url} -n tenants shard delete org-1 --yes"
        assert (await shardctl(*command.split())).status == 0
        await asyncio.sleep(15)
        assert "org-1" not in fleet.owners()


@pytest.mark.long
@pytest.mark.parametrize("goes_back", [True, False])
async def test_the_tenants_of_a_worker_that_kept_crashing_run_again(goes_back):
    async with old_fleet() as fleet:
        await import_placement(fleet)
        for name in fleet.names[:3]:
            await fleet.replace(name, RESTRICTED)
        for _ in range(3):
            await asyncio.sleep(25)
            await fleet.crash("worker-1", down_s=2)
        if goes_back:
            await fleet.replace("worker-1", OLD)
        await until_all_run(fleet, within_s=2 if goes_back else 20)
        await asyncio.sleep(30)
        assert not fleet.ran_twice


async def test_the_clean_up_after_the_only_canary_leaves_nothing_that_pages():
    async with old_fleet() as fleet:
        await import_placement(fleet)
        await fleet.replace("worker-0", RESTRICTED)
        await until_all_run(fleet)
        await fleet.replace("worker-0", OLD)
        await fleet.run("clean-up")
        await until_all_run(fleet, within_s=2)
        await asyncio.sleep(RECOVERY_S)
        holds = await fleet.cluster.operator().holds()
        assert not [hold for hold in holds if hold.namespace == "tenants"]


async def test_a_canary_goes_back_while_the_coordinator_is_down():
    async with old_fleet() as fleet:
        await import_placement(fleet)
        await fleet.replace("worker-0", RESTRICTED)
        await until_all_run(fleet)
        fleet.cluster.down()
        await fleet.replace("worker-0", OLD)
        await until_all_run(fleet, within_s=2)
