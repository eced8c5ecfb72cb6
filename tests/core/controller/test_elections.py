"""Leases and the controller's other timers still expire when the leader changes every 7 s.

A new leader normally grants every executor a full lease of 10 s, so a series of shorter terms would
prevent failover forever. After a short term, the leader therefore commits a *silence mark* (command
`MarkSilent`, field `silence`) for each executor that it has not heard from. Later leaders count the
lease from that mark. Other timers count from when the node first saw their cause in the log.

`World` runs the real controller against simulated executors (`members`) in virtual time, and checks
at every tick of 0.1 s that no shard runs twice. `run_until` returns the elapsed time, and fails
after `within_s`. `run_until_settled` does the same until every shard runs, and returns the world.
"""

import random

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.types import Incarnation
from coordinator.core.tracking.timers import ClusterTimers
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import World

TERM_S = 7.0
LEASE_S = 10.1  # with the 1 % margin for clock error
# The longest wait for a timer of one lease: it may start only at the next election.
TIMEOUT_MAX_S = TERM_S + LEASE_S + 0.5
STABLE_TERM_S = 1_000  # longer than any test, so only `elect()` changes the leader
TICK_ERROR_S = 0.2  # two ticks


class FlappingWorld(World):
    """A world that elects a new leader every `term_s`. `timers` outlives the leaders."""

    def __init__(self, *args, term_s=TERM_S, **options):
        super().__init__(*args, **options)
        self.timers, self.term, self.term_s = ClusterTimers(), 0, term_s
        self.elect_leader()

    def elect_leader(self):
        self.term += 1
        self.timers.observe(self.state, self.term, self.now)
        self.controller = Controller(self.state, self.now, self.timers)
        self.elected_at = self.wake_at = self.now

    def tick(self):
        super().tick()
        self.timers.observe(self.state, self.term, self.now)
        if self.now >= self.elected_at + self.term_s:
            self.elect_leader()


@pytest.mark.parametrize("offset_s", range(7))
def test_a_partitioned_executor_is_failed_over_after_its_lease_and_within_the_bound(offset_s):
    world = FlappingWorld().run_until_settled().run_for(offset_s)
    world.executors["e1"].is_partitioned = True
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=TIMEOUT_MAX_S)
    assert not world.executors["e1"].has_lease(world.now)
    world.run_until_settled(within_s=1.0)


@pytest.mark.parametrize("seed", range(8))
def test_an_executor_that_returns_after_its_mark_gets_a_full_lease(seed):
    world = FlappingWorld().run_until_settled()
    world.loss_rng = random.Random(seed)  # loses some of the leader's commands and their outcomes
    member = world.executors["e1"]
    # Each time e1 is marked as silent, its next heartbeat clears the mark.
    for _ in range(3):
        member.is_partitioned = True
        world.run_until(lambda w: w.namespace.executors["e1"].silence, within_s=2 * TERM_S)
        member.is_partitioned = False
        world.run_for(seconds=0.3)
        assert world.namespace.executors["e1"].silence is None
    member.is_partitioned = True
    took_s = world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=TIMEOUT_MAX_S)
    assert took_s > LEASE_S - 0.4  # its last heartbeat was in the 0.3 s before the cut, plus a tick


def test_a_stable_cluster_writes_no_marks():
    world = FlappingWorld(term_s=STABLE_TERM_S).run_until_settled().run_for(seconds=20)
    world.executors["e1"].crash(world.now)
    world.elect_leader()
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=LEASE_S + 0.5)
    assert not world.leader_commands(commands.MarkSilent)


def test_a_mark_applies_once_and_only_to_the_named_incarnation():
    # Only the first counts. The others are a duplicate, an old incarnation and an unknown executor.
    marked = [("e1", "e1-1"), ("e1", "e1-1"), ("e2", "old"), ("gone", "1")]
    incarnations = tuple(Incarnation(*name) for name in marked)
    mark = commands.MarkSilent(namespace=NS, incarnations=incarnations, silent_s=1.0)
    assert World().run_until_settled().apply_command(mark).count == 1


def test_shards_of_a_restarted_and_an_evicted_executor_run_again_once_the_old_leases_expire():
    world = FlappingWorld().run_until_settled()
    world.executors["e1"].restart()
    world.apply_command(cmd.evict("e2"))
    took_s = world.run_until(World.is_settled, within_s=TIMEOUT_MAX_S)
    assert took_s > LEASE_S


def test_an_evicted_executor_gets_a_full_lease_from_the_next_election():
    # The previous leader may have applied the eviction late, and renewed the lease until then.
    world = FlappingWorld(term_s=STABLE_TERM_S).run_until_settled()
    world.apply_command(cmd.evict("e2"))
    world.run_for(LEASE_S / 2).elect_leader()
    took_s = world.run_until(lambda w: "e2" not in w.namespace.executors, within_s=TIMEOUT_MAX_S)
    assert took_s > LEASE_S - TICK_ERROR_S


def test_an_overdue_shard_gets_a_full_lease_from_the_next_election():
    """A shard is overdue once its stop has timed out. Its lease is then no longer renewed."""
    world = FlappingWorld(term_s=STABLE_TERM_S).run_until_settled()
    key = min(world.namespace.owned("e1"))
    world.executors["e1"].hangs_stopping.add(key)
    world.apply_command(cmd.move_shard(key, target="e2"))
    world.run_until(lambda w: w.namespace.shards[key].overdue, within_s=120.0)
    world.run_for(LEASE_S / 2).elect_leader()
    took_s = world.run_until(
        lambda w: w.namespace.shards[key].executor == "e2", within_s=TIMEOUT_MAX_S
    )
    assert took_s > LEASE_S - TICK_ERROR_S


def test_a_shard_whose_stop_hangs_moves_after_the_release_timeout_and_one_lease():
    world = FlappingWorld(
        policy=Policy(handoff=HandoffPolicy(release_timeout_s=20.0))
    ).run_until_settled()
    key = min(world.namespace.owned("e1"))
    world.executors["e1"].hangs_stopping.add(key)
    world.apply_command(cmd.move_shard(key, target="e2"))
    took_s = world.run_until(
        lambda w: w.executors_running(key) == ["e2"], within_s=20.0 + TIMEOUT_MAX_S
    )
    assert took_s > 20.0 + LEASE_S


def test_reserved_shards_are_reassigned_when_the_announced_restart_time_is_over():
    world = FlappingWorld().run_until_settled()
    world.executors["e1"].announce_leaving(back_within_s=20.0)
    world.run_for(seconds=0.2).stop_and_leave("e1")
    took_s = world.run_until(World.is_settled, within_s=21.0)
    assert took_s > 19.0


def test_the_claim_window_and_the_initial_hold_end():
    """Both delay the first assignment: one waits for claims, the other for more executors."""
    world = FlappingWorld(is_recovering=True, policy=Policy(initial_hold_s=20.0))
    took_s = world.run_until(lambda w: w.namespace.info.window is None, within_s=TIMEOUT_MAX_S)
    assert took_s > LEASE_S
    world.run_until_settled(within_s=11.0)  # the rest of the 20 s hold


def test_a_shorter_lease_takes_effect_once_the_longer_leases_have_expired():
    """`lease_bound_s` is the longest lease that any executor may still hold."""
    world = FlappingWorld().run_until_settled()
    world.apply_command(cmd.set_policy(Policy(lease_ttl_s=8.0)))
    took_s = world.run_until(
        lambda w: w.namespace.info.lease_bound_s == 8.0, within_s=TIMEOUT_MAX_S
    )
    assert took_s > LEASE_S


def test_a_mass_failure_is_held_and_then_failed_over():
    world = FlappingWorld(executors=5, policy=Policy(mass_failure_hold_s=30.0)).run_until_settled()
    for name in ("e1", "e2", "e3"):  # at least half of the fleet, so failover is held
        world.executors[name].crash(world.now)
    took_s = world.run_until(World.is_settled, within_s=30.0 + 2 * TIMEOUT_MAX_S)
    assert took_s > 30.0


def test_a_shard_parked_for_failed_starts_is_unparked_after_its_retry_delay():
    world = FlappingWorld(term_s=STABLE_TERM_S)
    for member in world.executors.values():
        member.fails_to_start.add("0")
    world.run_until(lambda w: w.namespace.strikes.auto_parked, within_s=120.0)
    world.term_s = TERM_S
    # The first retry is after 60 s.
    took_s = world.run_until(lambda w: w.leader_commands(commands.UnparkShard), within_s=62.0)
    assert took_s > 59.0
