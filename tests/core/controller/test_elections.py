"""Timeouts end although leadership changes faster than a lease.

`World` runs the real controller against simulated executors (`members`) in virtual time, and checks
at every tick that no shard runs twice. A new leader normally grants every executor a full lease, so
short terms would prevent failover. After a short term, the leader therefore commits a *mark*
(`MarkSilent`, stored as `silence`) on each executor that it has not heard from, and later leaders
count the lease from that mark.

`run_until` fails at its time limit and returns the elapsed time, so `run_until(..., latest) >
earliest` checks both ends.
"""

import random

import pytest

from coordinator.core import commands as c
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.types import Incarnation
from coordinator.core.tracking.timers import ClusterTimers
from tests.core.builders import NS, evict, move, set_policy
from tests.core.controller_world import World, settled

TERM_S = 7.0
LEASE_S = 10.1  # with the 1 % margin for clock error
TIMEOUT_MAX_S = TERM_S + LEASE_S + 0.5  # a timer may start only at the next election


class FlappingWorld(World):
    """A world that elects a new leader every `term_s`. A term of 1,000 s means a stable leader."""

    def __init__(self, *args, term_s=TERM_S, **options):
        super().__init__(*args, **options)
        self.timers, self.term, self.term_s = ClusterTimers(), 0, term_s
        self.elect()

    def elect(self):
        self.term += 1
        self.timers.observe(self.state, self.term, self.now)
        self.controller = Controller(self.state, self.now, self.timers)
        self.elected_at = self.wake_at = self.now

    def tick(self):
        super().tick()
        self.timers.observe(self.state, self.term, self.now)
        if self.now >= self.elected_at + self.term_s:
            self.elect()


@pytest.mark.parametrize("offset_s", range(7))
def test_a_partitioned_executor_is_failed_over_after_its_lease_and_within_the_bound(offset_s):
    world = settled(FlappingWorld()).run(offset_s)
    world.members["e1"].is_cut_off = True
    world.run_until(lambda w: "e1" not in w.namespace.executors, TIMEOUT_MAX_S)
    assert not world.members["e1"].has_lease(world.now)
    settled(world, 1.0)


@pytest.mark.parametrize("seed", range(8))
def test_an_executor_that_returns_after_its_mark_gets_a_full_lease(seed):
    world = settled(FlappingWorld())
    world.loss_rng, member = random.Random(seed), world.members["e1"]
    for _ in range(3):
        member.is_cut_off = True
        world.run_until(lambda w: w.namespace.executors["e1"].silence, 2 * TERM_S)
        member.is_cut_off = False
        world.run(0.3)
        assert world.namespace.executors["e1"].silence is None
    member.is_cut_off = True
    assert (
        world.run_until(lambda w: "e1" not in w.namespace.executors, TIMEOUT_MAX_S) > LEASE_S - 0.4
    )


def test_a_stable_cluster_writes_no_marks():
    world = settled(FlappingWorld(term_s=1_000)).run(20)
    world.members["e1"].die(world.now)
    world.elect()
    world.run_until(lambda w: "e1" not in w.namespace.executors, LEASE_S + 0.5)
    assert not world.sent(c.MarkSilent)


def test_a_mark_applies_once_and_only_to_the_named_incarnation():
    marked = [("e1", "e1-1"), ("e1", "e1-1"), ("e2", "old"), ("gone", "1")]
    incarnations = tuple(Incarnation(*name) for name in marked)
    mark = c.MarkSilent(namespace=NS, incarnations=incarnations, silent_s=1.0)
    assert settled(World()).apply_command(mark).count == 1


def test_a_restarted_executor_inherits_and_an_evicted_one_is_removed():
    world = settled(FlappingWorld())
    world.members["e1"].restart()
    world.apply_command(evict("e2"))
    assert world.run_until(World.is_settled, TIMEOUT_MAX_S) > LEASE_S


def test_an_evicted_executor_gets_a_full_lease_from_the_next_election():
    # The previous leader may have applied the eviction late, and renewed the lease until then.
    world = settled(FlappingWorld(term_s=1_000))
    world.apply_command(evict("e2"))
    world.run(LEASE_S / 2).elect()
    assert (
        world.run_until(lambda w: "e2" not in w.namespace.executors, TIMEOUT_MAX_S) > LEASE_S - 0.2
    )


def test_an_overdue_shard_gets_a_full_lease_from_the_next_election():
    world = settled(FlappingWorld(term_s=1_000))
    key = min(world.namespace.owned("e1"))
    world.members["e1"].hangs_on.add(key)
    world.apply_command(move(key, "e2"))
    world.run_until(lambda w: w.namespace.shards[key].overdue, 120.0)
    world.run(LEASE_S / 2).elect()
    assert (
        world.run_until(lambda w: w.namespace.shards[key].executor == "e2", TIMEOUT_MAX_S)
        > LEASE_S - 0.2
    )


def test_a_hung_stop_times_out():
    world = settled(FlappingWorld(policy=Policy(handoff=HandoffPolicy(release_timeout_s=20.0))))
    key = min(world.namespace.owned("e1"))
    world.members["e1"].hangs_on.add(key)
    world.apply_command(move(key, "e2"))
    assert world.run_until(lambda w: w.runs(key) == ["e2"], 20.0 + TIMEOUT_MAX_S) > 20.0 + LEASE_S


def test_a_reservation_ends():
    world = settled(FlappingWorld())
    world.members["e1"].announce_leaving(back_within_s=20.0)
    world.run(0.2).leave("e1")
    assert world.run_until(World.is_settled, 21.0) > 19.0


def test_the_claim_window_and_the_initial_hold_end():
    world = FlappingWorld(is_recovering=True, policy=Policy(initial_hold_s=20.0))
    assert world.run_until(lambda w: w.namespace.info.window is None, TIMEOUT_MAX_S) > LEASE_S
    settled(world, 11.0)  # the rest of the 20 s hold


def test_a_shorter_lease_takes_effect():
    world = settled(FlappingWorld())
    world.apply_command(set_policy(Policy(lease_ttl_s=8.0)))
    assert world.run_until(lambda w: w.namespace.info.lease_bound_s == 8.0, TIMEOUT_MAX_S) > LEASE_S


def test_a_mass_failure_is_held_and_then_failed_over():
    world = settled(FlappingWorld(5, policy=Policy(mass_failure_hold_s=30.0)))
    for name in ("e1", "e2", "e3"):
        world.members[name].die(world.now)
    assert world.run_until(World.is_settled, 30.0 + 2 * TIMEOUT_MAX_S) > 30.0


def test_a_parked_shard_is_retried():
    world = FlappingWorld(term_s=1_000)
    for member in world.members.values():
        member.fails_on.add("0")
    world.run_until(lambda w: w.namespace.strikes.auto_parked, 120.0)
    world.term_s = TERM_S
    # The first retry is after 60 s.
    assert world.run_until(lambda w: w.sent(c.UnparkShard), 62.0) > 59.0
