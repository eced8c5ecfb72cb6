"""The more load has moved lately, the more a move must gain, unless an executor needs the move.

`uneven_world` has two executors with ten shards each. Their loads are 12 and 8, a gap of 40 % of
the mean. The policy's gaps would close it, but recent moves have widened the least gap to 60 %.
"""

from dataclasses import replace
from math import e

import pytest

from coordinator.core import messages
from coordinator.core.balancing.decisions import capacity as capacity_advice
from coordinator.core.balancing.decisions.least_gap import least_gaps
from coordinator.core.balancing.decisions.quiet import is_even_enough
from coordinator.core.balancing.trackers.churn import MEMORY_S, Churn, PendingMove
from coordinator.core.balancing.trackers.modes import (
    LEVEL,
    LEVEL_HOT,
    OPERATOR,
    REFILL,
    RELIEF,
    TUNE,
)
from coordinator.core.balancing.trackers.urgency import CHANGE_WINDOW_S, HOT_S
from coordinator.core.model.policy import BalanceBy, BalancerMode, Policy
from coordinator.core.model.pools import DEFAULT_POOL, Pool
from coordinator.core.model.reports import ProcessSignals
from coordinator.core.planner import BlockedReason, PlanOptions, ShardHold, plan_pass
from coordinator.core.queries.conditions.model import Severity
from tests.core.controller_world import World, fast_balancing_policy, world_with_overloaded_e1
from tests.core.placement.pools_and_ceilings import change_policy, world_with_executors
from tests.core.planner.fleets import fleet_with_loads
from tests.core.queries.world_queries import current_holds, explain_shard

WIDENED = "recent moves have widened the gap that is worth a move to 60% of the mean load"


def set_loads(world, **totals):
    owners, counts = world.owners, world.shard_counts
    world.load_of = lambda key: totals[owners[key]] / counts[owners[key]]


def uneven_world(capacity=1.0, moved_ratio=1.0, **balancer):
    world = World(executors=2, shards=20, policy=fast_balancing_policy(**balancer))
    for executor in world.executors.values():
        executor.capacity = capacity
    world.run_until_settled().run_for(CHANGE_WINDOW_S + 5)
    world.soft_state.balancer.churn.add(DEFAULT_POOL, moved_ratio, world.now)
    set_loads(world, e1=12, e2=8)
    return world


def gap_of(world, mode=TUNE):
    gaps = least_gaps(mode, world.namespace, world.soft_state, world.fleet_totals(), world.now)
    return gaps.get(DEFAULT_POOL, 0.0)


def moved_ratio(world, pool=DEFAULT_POOL):
    return world.soft_state.balancer.churn.moved_ratio(pool, world.now)


def report_busy(world, **ratios):
    for name, ratio in ratios.items():
        signals = ProcessSignals(move_pause_s=0.1, busy_ratio=ratio)
        world.executors[name].report_process = lambda signals=signals: signals


def test_the_moved_part_is_capped_and_decays():
    churn = Churn()
    churn.add("a", 0.6, 0.0)
    churn.add("a", 0.6, 0.0)
    churn.add("b", 0.1, MEMORY_S)
    assert [churn.moved_ratio(pool, MEMORY_S) for pool in "abc"] == pytest.approx([0.9 / e, 0.1, 0])


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("settings", "gap", "stays"),
    [
        ({}, 0.6, True),
        ({"moved_ratio": 0.3}, 0.2, False),
        ({"moved_ratio": 0.1}, 0.0, False),
        ({"capacity": 20.0}, 0.5, True),
        ({"capacity": 16.0}, 0.2, False),
        ({"capacity": 14.0}, 0.0, False),
        ({"capacity": 16.0, "high_mark": 0.95}, 0.52, True),
        ({"capacity": 30.0, "quiet_mark": 0.001}, 0.0, False),
        ({"capacity": 30.0, "high_mark": 0.9, "low_mark": 0.8}, 0.0, True),
        ({"by": BalanceBy.COUNT}, 0.0, True),
    ],
    ids=str,
)
def test_the_gap_follows_recent_moves_within_the_room_of_the_pool(settings, gap, stays):
    world = uneven_world(**settings)
    assert gap_of(world) == pytest.approx(gap, abs=0.01)
    assert (world.run_for(seconds=60).shard_counts["e1"] == 10) == stays


def test_the_room_of_a_pool_weighs_measured_time_by_capacity():
    world = uneven_world(capacity=100.0, mode=BalancerMode.DRY_RUN)
    world.executors["e2"].capacity = 300.0
    report_busy(world, e1=0.3, e2=0.7)
    assert gap_of(world.run_for(seconds=120)) == pytest.approx(0.75 / 0.6 - 1, abs=0.03)


def test_an_empty_executor_that_is_closed_gives_no_room():
    world = uneven_world(capacity=16.0, mode=BalancerMode.DRY_RUN)
    world.add_executor("spare").capacity = 16.0
    assert gap_of(world.run_for(CHANGE_WINDOW_S + 5)) > 0.5
    world.partition("spare")
    assert gap_of(world.run_for(seconds=6)) == pytest.approx(0.2, abs=0.02)


def test_only_fine_tuning_and_hot_executors_have_a_least_gap():
    world, modes = uneven_world(), (TUNE, LEVEL_HOT, LEVEL, OPERATOR, RELIEF, REFILL)
    assert [mode for mode in modes if gap_of(world, mode)] == [TUNE, LEVEL_HOT]
    world.soft_state.balancer.urgency.has_seen_full = True
    assert gap_of(world, LEVEL_HOT) == 0.0


@pytest.mark.heavy
@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda world: world.add_executor("new"), id="added executor"),
        pytest.param(lambda world: report_busy(world, e1=1.0, e2=0.1), id="full executor"),
        pytest.param(lambda world: world.elect_leader(), id="election"),
    ],
)
def test_the_gap_ends_at_once(change):
    world = uneven_world().run_for(seconds=60)
    change(world)
    assert gap_of(world.run_for(seconds=4)) == 0.0
    world.run_until(lambda w: w.shard_counts["e1"] < 10, within_s=30)


@pytest.mark.heavy
@pytest.mark.parametrize("settings", [{"high_mark": 0.6}, {}], ids=str)
def test_a_nearly_full_executor_ends_the_gap_in_a_pool_that_has_room(settings):
    world = uneven_world(capacity=100.0, mode=BalancerMode.DRY_RUN, **settings)
    mark = 100 * settings.get("high_mark", 0.9)
    set_loads(world, e1=mark - 2, e2=1)
    assert gap_of(world.run_for(seconds=120)) > 0.5
    set_loads(world, e1=mark + 2, e2=1)
    assert gap_of(world.run_for(seconds=40)) == 0.0


@pytest.mark.parametrize(("load", "is_hot"), [(14, False), (57, True)])
def test_a_hot_executor_must_exceed_the_least_gap(load, is_hot):
    world = uneven_world(smoothing_horizon_s=3600.0)
    world.soft_state.balancer.tuning_from = world.now + 3600
    set_loads(world, e1=load, e2=6)
    assert (world.run_for(HOT_S + 40).shard_counts["e1"] < 10) == is_hot
    assert world.soft_state.balancer.is_resampling == is_hot


def test_balance_now_ignores_the_gap_and_does_not_widen_it():
    world = uneven_world(moved_ratio=0.8).run_for(seconds=60)
    world.soft_state.balancer.request_rebalance(world.now)
    assert world.run_for(seconds=10).shard_counts["e1"] < 10
    assert moved_ratio(world) < 0.8


def test_a_dry_run_and_a_withdrawn_move_do_not_count():
    world = world_with_overloaded_e1(BalancerMode.DRY_RUN)
    pending = world.soft_state.balancer.churn.pending
    pending[world.keys_owned_by("e1")[0]] = PendingMove("e2", DEFAULT_POOL, 0.5)
    assert moved_ratio(world.run_for(CHANGE_WINDOW_S + 10)) == 0.0
    assert not pending


def test_each_pool_has_its_own_moves_and_gap():
    pool = Pool(name="eu", keys=tuple(map(str, range(20))), zones=("eu",))
    balancer = fast_balancing_policy().balancer
    world = world_with_executors(
        ["eu1", "eu2", "us1", "us2"], shards=40, pools=(pool,), balancer=balancer
    )
    world.run_for(CHANGE_WINDOW_S).soft_state.balancer.churn.add("eu", 1.0, world.now)
    set_loads(world, eu1=120, eu2=80, us1=12, us2=8)
    assert world.run_for(seconds=60).shard_counts == {"eu1": 10, "eu2": 10, "us1": 9, "us2": 11}
    assert moved_ratio(world) == pytest.approx(1.2 / 20, abs=0.005)
    assert explain_shard(world, world.keys_owned_by("eu1")[0]).stays.endswith("in pool 'eu'")
    assert "recent moves" not in explain_shard(world, world.keys_owned_by("us1")[0]).stays


def test_a_tolerated_imbalance_is_explained_and_raises_no_alert():
    world = uneven_world().run_for(seconds=60)
    [hold], plan = current_holds(world), world.soft_state.stats.plan
    assert (hold.reason, hold.severity) == ("recent_moves", Severity.INFO)
    assert WIDENED in hold.message
    assert WIDENED in explain_shard(world, world.keys_owned_by("e1")[0]).stays
    assert WIDENED in messages.describe_stop(plan)
    assert is_even_enough(world.namespace, world.soft_state, world.fleet_totals(), plan)
    change_policy(world, balancer=replace(Policy().balancer, mode=BalancerMode.OFF))
    assert [hold.reason for hold in current_holds(world)] == ["off"]


@pytest.mark.heavy
@pytest.mark.parametrize("simulated_max", [0, 100], ids=["from totals", "simulated"])
def test_a_tolerated_imbalance_asks_for_no_executor(monkeypatch, simulated_max):
    monkeypatch.setattr(capacity_advice, "SIMULATED_SHARDS_MAX", simulated_max)
    world = uneven_world(capacity=20.0, high_mark=0.75).run_for(seconds=60)
    world.soft_state.balancer.tuning_from = world.now + 3600  # keeps the last plan
    set_loads(world, e1=16, e2=8)
    assert world.run_for(seconds=60).soft_state.balancer.capacity.needed == {DEFAULT_POOL: 2}


def plan_with_gap(fleet, gap, **fields):
    options = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=9, least_gaps={DEFAULT_POOL: gap})
    return plan_pass(fleet.executors, fleet.holdings, replace(options, **fields))


@pytest.mark.parametrize(("pinned", "reason"), [(4, None), (6, BlockedReason.PINNED)])
def test_a_pin_is_no_fault_if_other_shards_only_wait_for_the_gap(pinned, reason):
    fleet = fleet_with_loads(a=[3.5] * 4 + [0.4] * 2, b=[2.6] * 2)
    fleet = fleet.with_shards_changed(*(f"a{n}" for n in range(pinned)), hold=ShardHold.PINNED)
    plan = plan_with_gap(fleet, 0.6)
    assert (plan.moves, plan.blocked and plan.blocked.reason) == ((), reason)


@pytest.mark.parametrize(("gap", "moves"), [(0.0, 8), (0.6, 5)])
def test_an_urgent_plan_stops_at_the_least_gap(gap, moves):
    fleet = fleet_with_loads(a=[1] * 18, b=[1] * 2)
    assert len(plan_with_gap(fleet, gap, is_urgent=True).moves) == moves


def test_the_pause_of_fine_tuning_after_a_relief_is_only_information():
    world = World(executors=3, shards=12)
    for executor in world.executors.values():
        executor.capacity = 20.0
    world.run_until_settled().run_for(seconds=400)
    world.load_of = lambda key: 18.5 if key == "0" else 1.0  # its executor stays nearly full
    report_busy(world, e1=0.1, e2=0.1, e3=0.1)
    world.run_until(lambda w: w.soft_state.balancer.is_resampling, within_s=120)
    holds = {hold.reason: hold for hold in current_holds(world.run_for(seconds=90))}
    assert (holds["listening"].kind, holds["listening"].severity) == ("skipped", Severity.INFO)
    assert messages.RESAMPLING in holds["listening"].message
    assert explain_shard(world, "0").stays == messages.RESAMPLING
