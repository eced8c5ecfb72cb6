"""Leases and the controller's other timers still expire when the leader changes every 7 s.

A new leader normally grants every executor a full lease of 10 s, so a series of shorter terms would
prevent failover forever. After a short term, the leader therefore commits a *silence mark* (the
command `MarkSilent`) for each executor that it has not heard from. Later leaders count the lease
from that mark. Other timers count from when the node first saw their cause in the log.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit. A world has three executors and twelve shards by default.
"""

import math
import random

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.types import Incarnation
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller.recovery import is_window_closed
from tests.core.controller_world import LEASE_EXPIRY_S, TICK_S, World
from tests.core.ownership.decisions.worlds import SHORT_TERM_S, WorldWithElections

ENDLESS_TERM_S = math.inf
LEASE_TIMER_MAX_S = SHORT_TERM_S + LEASE_EXPIRY_S + 5 * TICK_S
"""The longest wait for a timer of one lease, which may start only at the next election."""


def run_until_failed_over(world: World, name: str, *, within_s=LEASE_TIMER_MAX_S) -> float:
    """Run until the executor is no longer registered, and return the elapsed seconds."""
    return world.run_until(lambda w: name not in w.namespace.executors, within_s)


def has_silence_mark(world: World, name: str) -> bool:
    return world.namespace.executors[name].silence is not None


def move_a_shard_whose_stop_hangs(world: World, *, source: str, target: str) -> str:
    """Start the handoff, and return the shard's key."""
    key = world.keys_owned_by(source)[0]
    world.executors[source].hangs_stopping.add(key)
    world.apply_command(cmd.move_shard(key, target=target))
    return key


@pytest.mark.parametrize("offset_s", range(SHORT_TERM_S))
def test_an_executor_partitioned_at_any_point_of_a_term_is_failed_over_after_its_lease(offset_s):
    world = WorldWithElections().run_until_settled()
    world.run_for(offset_s)
    world.partition("e1")
    run_until_failed_over(world, "e1")
    assert not world.executors["e1"].has_lease(world.now)
    world.run_until_settled(within_s=1.0)


@pytest.mark.parametrize("seed", range(8))
def test_an_executor_that_returns_after_its_mark_gets_a_full_lease(seed):
    world = WorldWithElections().run_until_settled()
    world.loss_rng = random.Random(seed)  # drops some of the leader's commands and their outcomes
    connected_s = 3 * TICK_S  # long enough for one heartbeat, which clears the mark
    for _ in range(3):
        world.partition("e1")
        world.run_until(lambda w: has_silence_mark(w, "e1"), within_s=2 * SHORT_TERM_S)
        world.heal_partition("e1")
        world.run_for(connected_s)
        assert not has_silence_mark(world, "e1")
    world.partition("e1")
    took_s = run_until_failed_over(world, "e1")
    assert connected_s + took_s > LEASE_EXPIRY_S - TICK_S


def test_an_election_after_a_long_term_writes_no_marks():
    world = WorldWithElections(term_s=ENDLESS_TERM_S).run_until_settled()
    world.run_for(seconds=20)
    world.crash("e1")
    world.elect_leader()
    run_until_failed_over(world, "e1", within_s=LEASE_EXPIRY_S + 5 * TICK_S)
    assert not world.leader_commands(commands.MarkSilent)


def test_a_mark_applies_once_and_only_to_the_named_incarnation():
    world = World().run_until_settled()
    current = Incarnation("e1", "e1-1")
    outdated = Incarnation("e2", "an-earlier-incarnation")
    unknown = Incarnation("unknown", "unknown-1")
    incarnations = (current, current, outdated, unknown)
    mark = commands.MarkSilent(namespace=NS, incarnations=incarnations, silent_s=1.0)
    assert world.apply_command(mark).count == 1
    assert [name for name in world.executors if has_silence_mark(world, name)] == ["e1"]


def test_shards_of_a_restarted_and_an_evicted_executor_run_again_once_the_old_leases_expire():
    world = WorldWithElections().run_until_settled()
    world.executors["e1"].restart()
    world.apply_command(cmd.evict("e2"))
    took_s = world.run_until(World.is_settled, within_s=LEASE_TIMER_MAX_S)
    assert took_s > LEASE_EXPIRY_S


def test_an_evicted_executor_gets_a_full_lease_from_the_next_election():
    # The previous leader may have applied the eviction late, and renewed the lease until then.
    world = WorldWithElections(term_s=ENDLESS_TERM_S).run_until_settled()
    world.apply_command(cmd.evict("e2"))
    world.run_for(LEASE_EXPIRY_S / 2)
    world.elect_leader()
    took_s = run_until_failed_over(world, "e2")
    assert took_s > LEASE_EXPIRY_S - 2 * TICK_S


def test_an_overdue_shard_gets_a_full_lease_from_the_next_election():
    """A shard is overdue once its stop has timed out. Its lease is then no longer renewed."""
    world = WorldWithElections(term_s=ENDLESS_TERM_S).run_until_settled()
    key = move_a_shard_whose_stop_hangs(world, source="e1", target="e2")
    world.run_until(lambda w: w.namespace.shards[key].overdue, within_s=120.0)
    world.run_for(LEASE_EXPIRY_S / 2)
    world.elect_leader()
    took_s = world.run_until(lambda w: w.owners[key] == "e2", within_s=LEASE_TIMER_MAX_S)
    assert took_s > LEASE_EXPIRY_S - 2 * TICK_S


def test_a_shard_whose_stop_hangs_moves_after_the_release_timeout_and_one_lease():
    timeout_s = 20.0
    policy = Policy(handoff=HandoffPolicy(release_timeout_s=timeout_s))
    world = WorldWithElections(policy=policy).run_until_settled()
    key = move_a_shard_whose_stop_hangs(world, source="e1", target="e2")
    took_s = world.run_until(
        lambda w: w.executors_running(key) == ["e2"], within_s=timeout_s + LEASE_TIMER_MAX_S
    )
    assert took_s > timeout_s + LEASE_EXPIRY_S


def test_reserved_shards_are_reassigned_when_the_announced_restart_time_is_over():
    back_within_s = 20.0
    world = WorldWithElections().run_until_settled()
    world.executors["e1"].announce_leaving(back_within_s)
    world.run_for(2 * TICK_S)
    world.stop_and_leave("e1")
    took_s = world.run_until(World.is_settled, within_s=back_within_s + 1)
    assert took_s > back_within_s - 1


def test_the_claim_window_closes_and_the_first_placement_follows_on_time():
    """The first placement also waits `initial_hold_s` for more executors."""
    world = WorldWithElections(is_recovering=True, policy=Policy(initial_hold_s=20.0))
    took_s = world.run_until(is_window_closed, within_s=LEASE_TIMER_MAX_S)
    assert took_s > LEASE_EXPIRY_S
    world.run_until_settled(within_s=11.0)  # the rest of the 20 s, and 1 s to spare


def test_a_shorter_lease_takes_effect_once_the_longer_leases_have_expired():
    world = WorldWithElections().run_until_settled()
    world.apply_command(cmd.set_policy(Policy(lease_ttl_s=8.0)))
    took_s = world.run_until(
        lambda w: w.namespace.info.lease_bound_s == 8.0, within_s=LEASE_TIMER_MAX_S
    )
    assert took_s > LEASE_EXPIRY_S


def test_a_mass_failure_is_held_and_then_failed_over():
    hold_s = 30.0
    world = WorldWithElections(executors=5, policy=Policy(mass_failure_hold_s=hold_s))
    world.run_until_settled()
    world.crash("e1", "e2", "e3")  # at least half of the fleet, so failover is held
    took_s = world.run_until(World.is_settled, within_s=hold_s + 2 * LEASE_TIMER_MAX_S)
    assert took_s > hold_s


def test_a_shard_parked_for_failed_starts_is_unparked_after_its_retry_delay():
    world = WorldWithElections(term_s=ENDLESS_TERM_S)
    for executor in world.executors.values():
        executor.fails_to_start.add("0")
    world.run_until(lambda w: w.namespace.shards["0"].is_auto_parked, within_s=120.0)
    world.term_s = SHORT_TERM_S  # the elections begin only now
    retry_delay_s = 24.0  # 25 s, less the spread
    took_s = world.run_until(
        lambda w: w.leader_commands(commands.UnparkShard), within_s=retry_delay_s + 2
    )
    assert took_s > retry_delay_s - 1
