"""What the balancer reports while health checks keep it from using executors in service."""

from dataclasses import replace

import pytest

from coordinator.core.model.pools import Pool
from coordinator.core.planner import BlockedExecutor, BlockedReason
from tests.core import command_builders as cmd
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.failures.decisions.checked_worlds import (
    ALL,
    checked_world,
    ever_cordoned,
    flap,
    set_failing,
    set_passing,
)
from tests.core.placement.pools_and_ceilings import hold_messages

MARKS = {"high_mark": 0.8, "low_mark": 0.6}


@pytest.fixture(autouse=True)
def allow_capacity_estimates(monkeypatch):
    monkeypatch.setattr(World, "steps_per_tick_max", 10_000)


def level_world(names=ALL, policy=None, **balancer_fields) -> World:
    """Each executor has six shards with a load of 1, and a capacity of 8."""
    world = checked_world(names, fast_balancing_policy(policy, **balancer_fields), shards_each=6)
    for executor in world.executors.values():
        executor.capacity = 8.0
    return world.run_for(seconds=30)


def last_block(world: World) -> BlockedExecutor | None:
    return world.soft_state.balancer.last_pass.plan.blocked


def make_hot(world: World, name: str, load: float) -> None:
    keys = world.keys_owned_by(name)
    world.load_of = lambda key: load if key in keys else 1.0


@pytest.mark.heavy
@pytest.mark.parametrize("marks", [{}, {"high_mark": 0.8}, MARKS])
@pytest.mark.parametrize(
    ("size", "sick", "failing_s"), [(1, 1, 25), (2, 2, 25), (4, 4, 25), (2, 1, 12), (4, 3, 12)]
)
def test_a_level_pool_has_no_other_hold_during_a_fault_or_after_it(size, sick, failing_s, marks):
    world = level_world(ALL[:size], **marks)
    since, blocked_passes = world.now, dict(world.soft_state.stats.blocked)
    set_failing(world, *ALL[:sick])
    assert hold_messages(world.run_for(seconds=failing_s)).keys() == {"unhealthy"}
    set_passing(world, *ALL[:sick])
    assert not hold_messages(world.run_for(seconds=10))
    assert world.soft_state.health_checks.unreliable(world.now) == set(ALL[:sick])
    assert world.soft_state.stats.blocked == blocked_passes
    assert not world.started_handoffs(since)


@pytest.mark.heavy
@pytest.mark.parametrize(("names", "marks"), [(ALL[:2], MARKS), (ALL[:3], {"high_mark": 0.8})])
def test_no_executor_is_asked_for_while_a_flapping_one_has_the_room(names, marks):
    world = level_world(names, **marks)
    world.executors["a0"].capacity = 40.0
    set_failing(world, "a0")
    since = world.now
    make_hot(world, "a1", 1.2)
    flap(world, "a0", 8, 4, for_s=60)
    assert last_block(world) is None
    assert hold_messages(world).keys().isdisjoint({"no_target", "capacity", "too_few"})
    assert "a0" not in {move.target for move in world.started_handoffs(since)}
    assert not ever_cordoned(world)


def test_a_pool_that_is_too_small_says_so_although_all_are_unhealthy():
    world = level_world(**MARKS)
    world.load_of = lambda _key: 1.2
    set_failing(world, *ALL)
    assert hold_messages(world.run_for(seconds=60)).keys() >= {"too_few", "no_target"}


def test_a_pool_that_an_operator_has_cordoned_is_blocked_although_it_is_unhealthy():
    world = level_world(ALL[:2])
    set_failing(world, "a0", "a1")
    for name in ALL[:2]:
        world.apply_command(cmd.cordon(name))
    assert last_block(world.run_for(seconds=10)).reason is BlockedReason.NO_TARGET


@pytest.mark.parametrize("sick", ["c0", "a1"])
def test_pins_are_reported_beside_an_unhealthy_pool_or_executor(sick):
    pool = Pool(name="gpu", zones=("c",), keys=("0",))
    world = checked_world([*ALL, "c0"], replace(fast_balancing_policy(), pools=(pool,)), 6)
    for key in world.keys_owned_by("a0"):
        world.apply_command(cmd.pin(key, "a0"))
    make_hot(world, "a0", 3.0)
    flap(world, sick, 8, 4, for_s=60)
    assert last_block(world) == BlockedExecutor("a0", BlockedReason.PINNED)
