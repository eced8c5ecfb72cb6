"""The harness of the fleet scenarios reports correct figures, and its requirements can fail.

Each test plays a small scenario with a known outcome, in virtual time. Figures and deadlines count
from `mark_event`. The *imbalance* is the hottest executor's load divided by what it would be in the
best placement. A fleet is *balanced* if every shard runs and the imbalance is at most 1.25.
"""

import asyncio

import pytest

from tests.fleet.harness import RunParameters, SimulatedFleet, run_scenario
from tests.fleet.process import NAMESPACE, SHARD_STOP_S, Workload


async def start_two_executors(fleet: SimulatedFleet):
    """Start and return two executors with four equal shards each. The balancer is off."""
    fleet.workload.load_reporting = "none"
    await fleet.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    await fleet.start_and_warm_up(executor_count=2, shard_count=8, warm_up_s=20)
    fleet.mark_event("start")
    return fleet.serving_executors


@pytest.mark.parametrize(
    ("move_count", "is_balanced"),
    [(1, True), (2, False)],
    ids=["an imbalance of exactly 1.25", "an imbalance of 1.5"],
)
def test_moves_downtime_and_imbalance_are_measured(move_count, is_balanced):
    async def scenario(fleet: SimulatedFleet):
        source, target = await start_two_executors(fleet)
        for key in list(source.running_shards)[:move_count]:
            await fleet.operator.move_shard(NAMESPACE, key, target.name, reason="test")
        await fleet.require_balanced(after_event_s=5, and_for_s=5)

    result = run_scenario(scenario, RunParameters())
    assert result.move_count == move_count
    downtime_per_move_s = SHARD_STOP_S + Workload().shard_start_s
    assert result.downtime_s == pytest.approx(move_count * downtime_per_move_s, rel=0.3)
    # The target had four shards, which is the best possible, and now also has the moved ones.
    assert result.peak_imbalance == pytest.approx((4 + move_count) / 4)
    assert (result.balanced_after_s is not None) == is_balanced
    assert (result.unmet_requirements == ()) == is_balanced


def test_a_parked_shard_is_counted_and_the_fleet_is_neither_all_running_nor_balanced():
    async def scenario(fleet: SimulatedFleet):
        executor, _ = await start_two_executors(fleet)
        key = next(iter(executor.running_shards))
        await fleet.operator.drain_shard(NAMESPACE, key, reason="test")  # parks it
        await fleet.require_all_running(after_event_s=5)
        await fleet.require_balanced(after_event_s=5, and_for_s=5)

    result = run_scenario(scenario, RunParameters())
    assert result.park_count == 1
    assert result.balanced_after_s is None
    assert len(result.unmet_requirements) == 2
    assert result.downtime_s == pytest.approx(10, abs=0.2)  # 5 s to the deadline and 5 s after


def test_a_second_owner_within_the_first_ones_lease_fails_the_run():
    async def scenario(fleet: SimulatedFleet):
        first, second = await start_two_executors(fleet)
        shard_of_first = next(iter(first.running_shards.values()))
        # The coordinator would never do this, so the test writes the second start into the ledger.
        fleet.ledger.record_acquired(second, shard_of_first)

    result = run_scenario(scenario, RunParameters())
    assert result.unmet_requirements == ("double owners: 1, allowed 0",)


async def kill_one_executor(fleet: SimulatedFleet):
    """A scenario that requires the killed executor's shards to be down, and later to run again."""
    await fleet.start_and_warm_up(executor_count=4, shard_count=20, warm_up_s=20)
    fleet.mark_event("kill")
    victim = fleet.serving_executors[0]
    victims_keys = set(victim.running_shards)
    assert victims_keys
    victim.kill()
    await asyncio.sleep(7)  # less than the default lease of 10 s
    assert victims_keys <= fleet.ledger.down_since_by_shard.keys()
    await fleet.require_all_running(after_event_s=20)


def test_a_killed_executors_shards_are_down_until_its_lease_has_ended():
    assert run_scenario(kill_one_executor, RunParameters()).unmet_requirements == ()


@pytest.mark.heavy
def test_the_seed_determines_the_trace():
    def trace_of(seed):
        lines = []
        result = run_scenario(kill_one_executor, RunParameters(seed), trace=lines.append)
        assert result.unmet_requirements == ()
        return lines

    trace = trace_of(seed=1)
    assert trace_of(seed=1) == trace
    assert trace_of(seed=2) != trace


SMALL_ORDINARY_FLEET = RunParameters(tenant_count=20)


@pytest.mark.heavy
def test_only_the_healthy_tenants_of_the_ordinary_fleet_run_and_count_as_down():
    async def scenario(fleet: SimulatedFleet):
        await fleet.start_and_warm_up(executor_count=2, warm_up_s=20)
        fleet.mark_event("start")
        assert sum(len(process.running_shards) for process in fleet.live_executors) == 19
        await asyncio.sleep(80)  # one tenant loses its connection once

    assert 0 < run_scenario(scenario, SMALL_ORDINARY_FLEET).downtime_s < 10


@pytest.mark.heavy
def test_a_task_that_restarts_on_its_executor_is_not_a_received_shard():
    async def scenario(fleet: SimulatedFleet):
        await fleet.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
        await fleet.start_and_warm_up(executor_count=1, warm_up_s=20)
        (full,) = fleet.live_executors
        fleet.mark_event("an executor joins, and stays empty")
        fleet.launch_executor()
        fleet.workload.shard_start_s = 2.0  # so that a sample sees the tenant down
        start_count = full.start_count
        await asyncio.sleep(80)  # one tenant loses its connection once
        assert full.start_count == start_count + 1
        assert fleet.monitor.imbalance > 1.25

    assert run_scenario(scenario, SMALL_ORDINARY_FLEET).peak_imbalance == 0.0


@pytest.mark.heavy
def test_cut_and_repeated_jobs_fail_a_run():
    async def scenario(fleet: SimulatedFleet):
        await fleet.start_and_warm_up(executor_count=1, warm_up_s=40)
        (process,) = fleet.live_executors
        process.terminate()
        await process.task
        fleet.mark_event("a queue loses its position")
        key, queue = min(fleet.workload.saved_positions)
        fleet.workload.saved_positions[key, queue] -= 1
        fleet.launch_executor()
        await asyncio.sleep(40)
        fleet.cluster.down()  # the end of a lease waits for no job
        await asyncio.sleep(15)

    result = run_scenario(scenario, SMALL_ORDINARY_FLEET)
    assert result.repeated_job_count == 1
    assert result.cut_job_count > 0
    assert len(result.unmet_requirements) == 2
