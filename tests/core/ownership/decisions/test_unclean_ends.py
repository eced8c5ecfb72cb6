"""Every end of an executor without a deregistration is counted once, with its downtime."""

from dataclasses import replace

import pytest

from coordinator.core.ownership.decisions.membership import plan_expiries
from coordinator.core.queries.explain import explain
from coordinator.core.queries.unclean_ends import RESTARTS_WINDOW_MS, restart_times
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World


def settled_world():
    return World(policy=NO_BALANCING).run_until_settled().run_for(5)


@pytest.mark.parametrize(
    ("restarts_after_s", "is_proven_dead"),
    [(None, False), (1.0, False), (3.0, True), (15.0, False)],
)
def test_a_crash_is_counted_with_the_downtime_since_the_last_heartbeat(
    restarts_after_s, is_proven_dead
):
    world = settled_world()
    executor, counters = world.executors["e1"], world.soft_state.stats
    executor.restarts_after_s, executor.proves_predecessor_dead = restarts_after_s, is_proven_dead
    before_s, heard_at = counters.vacant_shard_s(world.now), executor.lease_renewed_at
    world.crash("e1")
    down_s = world.run_until_settled().now - heard_at
    world.run_for(30)
    assert counters.crashes_total == 1
    assert counters.vacant_shard_s(world.now) - before_s == pytest.approx(4 * down_s, abs=1.0)
    world.elect_leader()
    assert len(restart_times(world.namespace, world.wall_ms)["e1"]) == 1
    assert restart_times(world.namespace, world.wall_ms + RESTARTS_WINDOW_MS) == {}


def test_each_crash_of_a_loop_that_is_faster_than_the_lease_is_counted():
    world = settled_world()
    world.executors["e1"].restarts_after_s = 0.5
    for _ in range(3):
        world.crash("e1")
        world.run_for(2)
    world.run_for(30)
    assert world.soft_state.stats.crashes_total == 3
    assert len(restart_times(world.namespace, world.wall_ms)["e1"]) == 3


def test_a_shards_history_has_each_restart_of_its_owner_once():
    world = World(policy=replace(NO_BALANCING, poison_threshold=None)).run_until_settled()
    own, other = world.keys_owned_by("e1")[0], world.keys_owned_by("e2")[0]
    for _ in range(2):
        world.run_for(5).executors["e1"].restart()
        world.run_until_settled()
    world.apply_command(cmd.move_shard(other, target="e3"))
    world.run_until_settled()

    def restarts_of(key):
        shard = world.namespace.shards[key]
        events = explain(world.namespace, world.soft_state, shard, world.now, world.wall_ms).events
        return [(event.target, event.detail) for event in events if "restart" in event.detail]

    assert restarts_of(own) == [("e1", "e1 was restarted without leaving")] * 2
    assert restarts_of(other) == []


def test_leaving_and_eviction_are_no_crashes():
    world = settled_world()
    world.stop_and_leave("e1")
    world.executors["e1"].start_again()
    world.apply_command(cmd.evict("e2"))
    world.run_for(30)
    assert world.soft_state.stats.crashes_total == 0
    assert restart_times(world.namespace, world.wall_ms) == {}


def test_a_crash_is_counted_once_although_its_expiry_is_proposed_again():
    world = settled_world()
    world.crash("e1")
    world.run_for(5)
    for _ in range(2):
        assert plan_expiries(world.namespace, world.soft_state, world.now + 6, world.wall_ms)
    assert world.soft_state.stats.crashes_total == 1
