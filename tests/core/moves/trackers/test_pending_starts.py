"""Slow and failing starts: limits on moves, start probes, and retries of automatic parks.

A moved shard takes a *slot* of the limit on handoffs in flight until its new owner has started it.
A *probe* is the move of one healthy shard, to find out whether starts work at all. An executor
whose starts keep failing is *backed off*: it gets no shards except probes. In the leader's soft
state, `starts` has the moved shards that are still starting, and `parks` the retry times of
the shards that the leader parked.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit.
"""

import pytest

from coordinator.core import commands
from coordinator.core.failures.health import parks
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.shard import ShardState
from coordinator.core.moves.trackers.pending_starts import START_TIMEOUT_S
from coordinator.core.placement.backoffs import backed_off
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World


def probe_moves(world: World):
    return [move for move in world.started_handoffs() if move.note.startswith("probe")]


def world_with_stalled_drain():
    """Drain e1 of its 4 shards for 10 s: two are stuck starting, and two wait for a free slot."""
    world = World(executors=3, shards=12, policy=Policy(drain_in_flight=2))
    world.run_until_settled()
    world.run_for(seconds=3)
    for name in ("e2", "e3"):
        world.executors[name].starts_slowly = set(world.namespace.owned("e1"))
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=10)
    assert world.shard_counts["e1"] == 2
    return world


def test_a_stalled_drain_continues_once_the_starts_complete():
    world = world_with_stalled_drain()
    for executor in world.executors.values():
        executor.starts_slowly.clear()
    world.run_for(seconds=3)
    assert world.shard_counts["e1"] == 0


def test_a_hung_start_frees_its_slot_after_the_start_timeout():
    world = world_with_stalled_drain()
    # The starts are about 10 s old, so these checks are 5 s before and 5 s after the timeout.
    world.run_for(START_TIMEOUT_S - 15)
    assert world.shard_counts["e1"] == 2
    world.run_for(seconds=10)
    assert world.shard_counts["e1"] == 0


def test_parking_a_starting_shard_frees_its_slot():
    world = world_with_stalled_drain()
    world.apply_command(cmd.park(min(world.soft_state.starts.keys())))
    # One of the two waiting shards takes the freed slot and leaves e1.
    world.run_for(seconds=3)
    assert world.shard_counts["e1"] == 1


def test_a_leaving_executor_does_not_wait_for_slow_starts():
    world = world_with_stalled_drain()
    world.executors["e2"].announce_leaving()
    world.run_for(seconds=3)
    assert world.shard_counts["e2"] == 0


def test_a_new_leader_counts_moved_shards_that_are_still_starting():
    world = world_with_stalled_drain()
    starting = set(world.soft_state.starts.keys())
    world.elect_leader()
    for executor in world.executors.values():
        executor.next_heartbeat_at = 0.0  # report to the new leader at once
    # e2 also reports its original shards as starting. They were not moved, so they must not count.
    world.executors["e2"].starts_slowly = set(world.namespace.shards)
    world.run_for(seconds=5)
    assert set(world.soft_state.starts.keys()) == starting


def test_a_failing_executor_is_probed_with_a_light_shard_until_it_recovers():
    world = World(executors=1, shards=12, load_of=lambda key: 0.1 if key == "7" else 1.0)
    world.run_until_settled()
    world.run_for(seconds=30)
    world.add_executor("bad").fails_to_start = set(world.namespace.shards)
    world.run_for(seconds=120)
    assert list(backed_off(world.namespace, world.soft_state, world.now)) == ["bad"]
    first_probe = probe_moves(world)[0]
    assert (first_probe.key, first_probe.target) == ("7", "bad")  # "7" is the lightest shard
    # The executors' acknowledgements report only a few failed starts.
    assert sum(len(ack.failed) for ack in world.acks) <= 6
    world.executors["bad"].fails_to_start.clear()
    world.run_for(seconds=150)
    assert world.shard_counts["bad"] >= 5  # about half of the 12 shards


def test_an_outage_during_a_scale_out_parks_nothing_and_stops_further_moves():
    world = World(executors=2, shards=24).run_until_settled()
    world.run_for(seconds=30)
    world.add_executor("new")
    for executor in world.executors.values():
        executor.fails_to_start = set(world.namespace.shards)
    world.run_for(seconds=120)
    assert world.soft_state.balancer.last_pass.skipped == "starts_failing"
    # Only the first moves to "new" and one probe took shards down. The other 19 keep running.
    assert sum(not world.executors_running(key) for key in world.owners) == 5
    for executor in world.executors.values():
        executor.fails_to_start.clear()
    world.run_until_settled(within_s=31)  # the longest retry delay is 25 s
    assert world.leader_commands(commands.ParkPoison) == []
    world.run_for(seconds=60)
    assert world.shard_counts == {"e1": 8, "e2": 8, "new": 8}


def world_with_broken_shard(*, crashes=False, policy=None):
    """Shard "0" is being moved. On every executor its start fails, or crashes the process."""
    world = World(executors=3, shards=12, policy=policy).run_until_settled()
    world.run_for(seconds=30)
    for executor in world.executors.values():
        if crashes:
            executor.crashes_on_start = {"0"}
            # The restarted process proves the old one dead, so it need not wait for its lease.
            executor.restarts_after_s, executor.proves_predecessor_dead = 1.0, True
        else:
            executor.fails_to_start = {"0"}
    world.apply_command(cmd.move_shard("0", target="e2"))
    return world


def is_broken_shard_parked(world: World):
    return world.namespace.shards["0"].state is ShardState.PARKED


def test_a_broken_shard_is_parked_after_a_probe_and_retried():
    world = world_with_broken_shard()
    delay_s = parks.WAIT_MIN_S
    world.run_until(is_broken_shard_parked, within_s=90)
    # One healthy shard was moved first, to show that other starts work.
    assert len(probe_moves(world)) == 1
    parked_for_s = world.run_until(lambda w: not is_broken_shard_parked(w), within_s=99)
    assert parked_for_s == pytest.approx(delay_s, rel=parks.SPREAD_RATIO)
    # The retry fails too, so the shard is parked again.
    world.run_until(is_broken_shard_parked, within_s=1)
    retry_in_s = world.run_for(1.5).soft_state.parks.retry_at("0") - world.now
    assert delay_s / 2 < retry_in_s <= delay_s
    # Once the shard is repaired, the next retry succeeds.
    for executor in world.executors.values():
        executor.fails_to_start.clear()
    world.run_for(2 * delay_s + 2)
    assert world.executors_running("0")


def test_a_retry_is_forgotten_long_after_it_succeeded_and_postponing_does_not_renew_it():
    world = world_with_broken_shard()
    world.run_until(is_broken_shard_parked, within_s=90)
    for executor in world.executors.values():
        executor.fails_to_start.clear()
    world.run_for(parks.WAIT_MIN_S + 2)
    assert world.executors_running("0")
    retries = world.soft_state.parks
    assert retries.retry_at("0") is not None
    retries.forget_old(world.now + 2 * parks.MEMORY_S)
    assert retries.retry_at("0") is None
    retries.postpone("0", world.now)
    assert retries.retry_at("0") is None


def test_a_postponed_retry_is_not_brought_forward():
    world = world_with_broken_shard()
    world.run_until(is_broken_shard_parked, within_s=90)
    world.run_for(seconds=2).soft_state.parks.postpone("0", world.now)
    world.soft_state.forgive("0", world.now)
    assert world.run_for(seconds=10).leader_commands(commands.UnparkShard) == []


def test_retrying_a_poison_shard_costs_one_crash():
    world = world_with_broken_shard(crashes=True)
    world.run_until(is_broken_shard_parked, within_s=120)
    crashes_before = sum(executor.crash_count for executor in world.executors.values())
    # The leader unparks the shard after the delay, and parks it again after the first crash.
    world.run_for(parks.CRASH_WAIT_FIRST_S + 30)
    assert is_broken_shard_parked(world)
    assert sum(executor.crash_count for executor in world.executors.values()) == crashes_before + 1


def test_an_operators_park_is_never_retried():
    world = world_with_broken_shard().run_for(seconds=3)
    world.apply_command(cmd.park("0"))
    world.run_for(seconds=150)
    assert is_broken_shard_parked(world)
    assert world.leader_commands(commands.UnparkShard) == []


@pytest.mark.parametrize("mode", [BalancerMode.OFF, BalancerMode.DRY_RUN])
def test_no_probe_is_sent_while_the_balancer_is_off_or_in_a_dry_run(mode):
    world = world_with_broken_shard(policy=balancer_policy(mode=mode))
    world.run_for(seconds=60)
    assert probe_moves(world) == []


def test_a_pinned_shard_is_not_used_as_a_probe():
    world = world_with_broken_shard()
    for key, owner in world.owners.items():
        if key != "0":
            world.apply_command(cmd.pin(key, owner))
    world.run_for(seconds=60)
    assert probe_moves(world) == []


def world_with_backed_off_executor():
    world = World(executors=1).run_until_settled().run_for(seconds=30)
    world.add_executor("bad").fails_to_start = set(world.namespace.shards)
    world.run_until(lambda w: w.soft_state.exclusions.backoffs("bad"), within_s=90)
    return world


@pytest.mark.parametrize(
    ("build", "reports_busy"),
    [
        (world_with_backed_off_executor, False),
        (world_with_backed_off_executor, True),
        (world_with_broken_shard, True),
    ],
    ids=["withdrawn", "no idle shard", "no idle shard to test all starts"],
)
def test_a_probe_that_running_work_has_prevented_is_sent_once_afterwards(build, reports_busy):
    world = build().run_for(seconds=3)
    for executor in world.executors.values():
        executor.working, executor.reports_busy = set(world.namespace.shards), reports_busy
    withdrawn = len(probe_moves(world.run_for(seconds=33)))
    assert bool(withdrawn) != reports_busy
    for executor in world.executors.values():
        executor.working = set()
    assert len(probe_moves(world.run_for(seconds=25))) == withdrawn + 1


def test_a_probe_waits_for_a_move_budget_that_the_user_configured():
    world = world_with_broken_shard(policy=balancer_policy(budget_window_s=3600.0))
    # Use up the budget.
    world.soft_state.balancer.budget.take(moves=2, shards=12, now=world.now)
    world.run_for(seconds=40)
    assert probe_moves(world) == []


def world_with_broken_release():
    """`new` has replaced e1, and has failed to start its shards."""
    world = World(policy=Policy())
    for executor in world.executors.values():
        executor.version = "1"
    new = world.run_until_settled().add_executor("new")
    new.version, new.fails_to_start = "2", set(world.owners)
    world.run_for(3).stop_and_leave("e1")
    return world.run_for(15)


def test_a_backoff_outlasts_a_probe_that_takes_minutes_to_fail():
    world = world_with_broken_release()
    new = world.executors["new"]
    new.starts_slowly, new.fails_to_start = new.fails_to_start, set()
    assert "new" not in world.run_for(120).fleet_totals().open_executors
    new.starts_slowly, new.fails_to_start = set(), new.starts_slowly
    new.running.clear()
    for _ in range(15):
        assert "new" not in world.run_for(1).fleet_totals().open_executors
    assert world.shard_counts["new"] == 0
