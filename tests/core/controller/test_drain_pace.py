"""A drain asks for early reports of its starts, and lowers its limit for each that fails."""

import pytest

from coordinator.core.controller.drain_pace import LIMIT_MIN, review_drain_pace, start_poll_s
from coordinator.core.health.retries import FailedShard, Standing
from coordinator.core.model.policy import Policy
from coordinator.core.tracking.in_flight import wants_start_reports
from coordinator.core.tracking.pace import FAILURE_MEMORY_S
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World
from tests.core.heartbeats import build_heartbeat


def draining_world(policy=None):
    """The first moves from e1 are in flight."""
    world = World(executors=2, shards=300, policy=policy or Policy()).run_until_settled()
    world.apply_command(cmd.drain("e1"))
    world.tick()
    return world


def moving_keys(world):
    return sorted({*world.namespace.in_flight, *world.soft_state.starts.keys()})


def asks_for_reports(world):
    heartbeat = build_heartbeat("e2", received_at=world.now)
    return wants_start_reports(world.namespace, world.soft_state, heartbeat)


def report(world, started, failing=()):
    heartbeat = build_heartbeat("e2", received_at=world.now, failing=dict.fromkeys(failing))
    world.soft_state.drain_pace.record_heartbeat(heartbeat, started)


def limit(world, after_s=0.0):
    return review_drain_pace(world.namespace, world.soft_state, world.now + after_s)


def test_quick_starts_shorten_the_rounds_until_the_drain_ends():
    world = draining_world()
    assert asks_for_reports(world)
    report(world, moving_keys(world))
    assert start_poll_s(world.namespace, world.soft_state) == 0.1
    assert limit(world) == 64
    world.run_for(seconds=20)
    assert world.shard_counts["e2"] == 300
    assert not asks_for_reports(world)
    assert start_poll_s(world.namespace, world.soft_state) == 0.25


@pytest.mark.parametrize(
    "policy",
    [
        Policy(drain_in_flight=63),
        Policy(drain_in_flight=65),
        balancer_policy(max_in_flight=8),
        balancer_policy(max_in_flight_per_executor=1),
    ],
)
def test_a_drain_under_the_users_limit_waits_for_heartbeats(policy):
    world = draining_world(policy)
    assert len(moving_keys(world)) == policy.drain_in_flight
    assert not asks_for_reports(world)


def test_a_limit_that_is_set_during_a_drain_applies_at_once():
    world = draining_world()
    world.apply_command(cmd.set_policy(Policy(drain_in_flight=2)))
    assert limit(world) == 2
    world.tick()
    assert not asks_for_reports(world)


@pytest.mark.parametrize(
    ("failed", "lowered", "is_early"), [(24, 40, True), (64, LIMIT_MIN, False)]
)
def test_each_failed_task_lowers_the_limit_once_and_for_a_while(failed, lowered, is_early):
    world = draining_world()
    keys = moving_keys(world)
    report(world, keys, failing=[*keys[:failed], "never moved"])
    report(world, [], failing=keys[:failed])
    assert (limit(world), asks_for_reports(world)) == (lowered, is_early)
    assert limit(world, after_s=FAILURE_MEMORY_S) == 64


def test_shards_that_failed_before_their_move_do_not_lower_the_limit():
    world = World(executors=2, shards=20).run_until_settled()
    broken = min(world.namespace.owned("e1"))
    world.soft_state.failures[broken] = FailedShard(world.now, world.now, Standing.UNDECIDED)
    world.apply_command(cmd.drain("e1"))
    world.tick()
    report(world, [], failing=moving_keys(world))
    assert limit(world) == 64 - 9
