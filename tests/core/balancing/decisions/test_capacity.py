"""The capacity advice is true: each test follows it in a `World`, and checks the outcome.

Executors have a capacity of 1, and the high mark is 0.75.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core.balancing.decisions import capacity
from coordinator.core.model.policy import BalancerMode, BalancerPolicy, BudgetScope, Policy
from coordinator.core.model.pools import Pool
from coordinator.core.planner import BlockedReason, run_to_completion
from coordinator.core.queries.pools import executors_needed
from tests.core import command_builders as cmd
from tests.core.balancing.decisions.quiet_fleets import attention_by_hold
from tests.core.controller.deploys import shut_down_gracefully
from tests.core.controller_world import World
from tests.core.planner.fleets import read_loads

HIGH = 0.75
NEAR_HIGH = HIGH / 1.05
"""The light shards that the balancer leaves beside a heavier shard can take it past the mark."""
EMPTY_POOL = Pool(name="empty", prefixes=("none/",), zones=("eu",))
WITH_AND_WITHOUT_LOW_MARK = pytest.mark.parametrize("low_mark", [0.65, None])


def world_with(loads, executors, pools=(), **balancer):
    """A fleet that has had time to balance. Its budget and cooldown only make it faster."""
    fast = {"smoothing_horizon_s": 20.0, "interval_s": 2.0, "budget_window_s": 1.0}
    policy = BalancerPolicy(high_mark=HIGH, budget_scope=BudgetScope.TUNING, **fast, **balancer)
    world = World(
        executors=executors,
        shards=len(loads),
        policy=Policy(pools=pools, balancer=policy),
        load_of=lambda key: loads[int(key)],
    )
    return world.run_until_settled().run_for(seconds=35)


def needed(world):
    return executors_needed(world.namespace, world.soft_state, world.fleet_totals())


def hottest(world):
    return round(max(world.fleet_totals().loads.values()), 6)


def hottest_of_the_rest(world):
    """The highest load among the executors that have no shard near or above the mark."""
    loads = world.fleet_totals().loads
    oversized = {owner for key, owner in world.owners.items() if world.load_of(key) > NEAR_HIGH}
    return round(max((loads[name] for name in loads.keys() - oversized), default=0.0), 6)


def blocked(world):
    executor = world.soft_state.stats.plan.blocked
    return executor and executor.reason


def resize(world, size):
    loads = world.fleet_totals().loads
    for number in range(size - len(loads)):
        world.add_executor(f"added-{len(loads) + number}")
    for name in sorted(loads, key=lambda name: (loads[name], name))[: max(0, len(loads) - size)]:
        world.executors[name].announce_leaving()
    world.run_for(seconds=3)


def check_advice(world):
    size, before, reason = needed(world), hottest(world), blocked(world)
    if size is not None:
        if before == hottest_of_the_rest(world):
            assert (size > len(world.executors)) == (before > HIGH)
        resize(world, size)
        world.run_until(lambda w: hottest_of_the_rest(w) <= HIGH, within_s=60)
    if size is None or reason is BlockedReason.FLOOR:
        resize(world, 2 * len(world.executors))
        after = hottest(world.run_for(seconds=25))
        assert size is not None or after > HIGH
        # Urgent moves may still take away a few very light shards.
        assert reason is not BlockedReason.FLOOR or after > 0.95 * before


def scaled(loads, total):
    factor = total / sum(loads)
    return [load * factor for load in loads]


@pytest.mark.heavy
@WITH_AND_WITHOUT_LOW_MARK
@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(5, 100))]
)
def test_the_advice_is_true_for_random_loads(seed, low_mark):
    rng = random.Random(seed)
    executors, skew = rng.randint(2, 8), rng.choice([0.1, 0.5, 1.0, 1.3])
    loads = [rng.lognormvariate(0, skew) for _ in range(rng.randint(2, 12) * executors)]
    loads = scaled(loads, executors * rng.uniform(0.45, 1.0))
    check_advice(world_with(loads, executors, low_mark=low_mark))


@pytest.mark.heavy
@WITH_AND_WITHOUT_LOW_MARK
@pytest.mark.parametrize(
    ("file_name", "executors", "mean"),
    [
        ("mergify_like.csv", 8, 0.7075),
        pytest.param("mergify_like.csv", 6, 0.94, marks=pytest.mark.slow),
        pytest.param("mergify_like.csv", 12, 0.47, marks=pytest.mark.slow),
        ("flights_routes_week.csv.gz", 10, 0.74),
        pytest.param("flights_carrier_dest_airtime_month.csv.gz", 12, 0.8, marks=pytest.mark.slow),
        pytest.param("flights_carrier_dest_airtime_month.csv.gz", 20, 0.73, marks=pytest.mark.slow),
        pytest.param("npm_packages_2000.csv.gz", 4, 0.74, marks=pytest.mark.slow),
    ],
)
def test_the_advice_is_true_for_recorded_loads(file_name, executors, mean, low_mark):
    loads = scaled([*read_loads(file_name).values()], executors * mean)
    check_advice(world_with(loads, executors, low_mark=low_mark))


def test_a_full_fleet_whose_mean_is_under_the_mark_needs_another_executor():
    world = world_with([0.1] * 22 + [0.03], 3, low_mark=0.65)
    assert (hottest(world), needed(world), blocked(world)) == (0.8, 4, BlockedReason.CAPACITY)
    assert attention_by_hold(world)["too_few"]
    check_advice(world)
    assert "too_few" not in attention_by_hold(world)


@WITH_AND_WITHOUT_LOW_MARK
def test_a_shard_above_the_mark_counts_as_one_executor(low_mark):
    world = world_with([0.9, 0.1, 0.1], 3, low_mark=low_mark)
    assert (needed(world), blocked(world)) == (2, BlockedReason.FLOOR)
    check_advice(world)


@pytest.mark.heavy
@WITH_AND_WITHOUT_LOW_MARK
@pytest.mark.parametrize("simulated_max", [0, capacity.SIMULATED_SHARDS_MAX])
@pytest.mark.parametrize("big", [0.78, 2.5])
def test_a_shard_above_the_mark_hides_no_shortage(big, simulated_max, low_mark, monkeypatch):
    monkeypatch.setattr(capacity, "SIMULATED_SHARDS_MAX", simulated_max)
    world = world_with([big] + [0.03] * 90, 4, low_mark=low_mark)
    assert needed(world) == 5
    assert attention_by_hold(world)["too_few"]
    resize(world, 5)
    world.run_until(lambda w: hottest_of_the_rest(w) <= HIGH, within_s=60)
    assert needed(world.run_for(seconds=10)) == 5


@pytest.mark.heavy
@pytest.mark.parametrize("pools", [(), (EMPTY_POOL,)], ids=["no_pools", "pools"])
@pytest.mark.parametrize("simulated_max", [0, capacity.SIMULATED_SHARDS_MAX])
@pytest.mark.parametrize(
    ("heavy", "pins"),
    [([0.745], 0), ([2.5], 0), ([0.745], 1), ([0.37, 0.375], 2), ([0.3, 0.3, 0.3], 3)],
)
def test_following_the_advice_ends_the_alarm_beside_a_load_that_fills_an_executor(
    heavy, pins, simulated_max, pools, monkeypatch
):
    monkeypatch.setattr(capacity, "SIMULATED_SHARDS_MAX", simulated_max)
    world = world_with(heavy + [0.05] * 30 + [0.004] * 60, 3, pools)
    for key in range(pins):
        world.apply_command(cmd.pin(str(key), "e1"))
    assert needed(world.run_for(seconds=20)) == 4
    assert attention_by_hold(world)["too_few"]
    resize(world, 4)
    assert needed(world.run_for(seconds=20)) == 4
    assert "too_few" not in attention_by_hold(world)


def test_a_pin_may_be_removed_between_the_slices_of_an_estimate(monkeypatch):
    monkeypatch.setattr(capacity, "SIMULATED_SHARDS_MAX", 0)
    world = world_with([0.3] * 3, 3)
    for key, owner in world.owners.items():
        world.apply_command(cmd.pin(key, owner))
    slices = capacity.update_capacity(world.namespace, world.soft_state, world.now)
    next(slices)
    world.apply_command(cmd.unpin("2"))
    run_to_completion(slices)
    assert needed(world) == 2


def test_pinned_shards_above_the_mark_count_as_one_executor():
    world = world_with([0.4] * 3, 3)
    world.apply_command(cmd.pin("0", "e1"))
    assert needed(world.run_for(seconds=5)) == 3
    world.apply_command(cmd.pin("1", "e1"))
    assert needed(world.run_for(seconds=5)) == 2
    world.apply_command(cmd.pin("2", "e1"))
    assert needed(world.run_for(seconds=5)) == 1


def test_each_pool_needs_its_own_executors():
    policy = Policy(pools=(EMPTY_POOL,), balancer=BalancerPolicy(high_mark=HIGH))
    world = World(executors=3, shards=4, policy=policy, load_of=lambda _: 0.4)
    # The total load of 1.6 fits under the mark on three executors, but no two shards share one.
    assert needed(world.run_until_settled().run_for(seconds=15)) == 4


def test_the_estimate_follows_the_policy():
    world = world_with([0.4] * 4, 3)
    info = world.namespace.info
    for mark, size in ((0.9, 2), (None, None)):
        balancer = replace(info.policy.balancer, high_mark=mark)
        world.namespace.info = replace(info, policy=replace(info.policy, balancer=balancer))
        assert needed(world) == size


def test_one_large_executor_can_be_enough():
    world = world_with([2.0, 0.1, 0.1], 3)
    world.executors["e1"].capacity = 4.0
    assert needed(world.run_for(seconds=20)) <= 3


def test_the_reserved_shards_of_a_restarting_executor_count():
    world = world_with([0.1] * 21, 3, mode=BalancerMode.OFF)
    shut_down_gracefully(world, "e1", back_within_s=30)
    assert needed(world.run_for(seconds=5)) == 3


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("loads", "size"),
    [
        ([0.01] * 100, 2),
        ([0.01] * 222, 3),  # too close to the mark for a new placement, but it fits now
        ([0.01] * 295, 5),
        ([0.4] * 4, 4),
        ([0.9, 0.1], 2),
        ([50.0] * 9, None),
        ([0.0] * 3, 1),
    ],
)
def test_a_large_namespace_is_estimated_from_its_totals(loads, size, monkeypatch):
    monkeypatch.setattr(capacity, "SIMULATED_SHARDS_MAX", 0)
    world = world_with(loads, 3)
    assert needed(world) == size
    check_advice(world)
