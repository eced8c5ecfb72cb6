"""Running executors keep their shards after the cluster has lost all of its state.

`lose_cluster_state` replaces the cluster with an empty one. In the claim window that follows, which
lasts one lease, executors report the shards that they run or last ran. The world has *recovered*
once that window is closed and every shard runs. `settled_world` has 16 shards on e1 to e4.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.types import NamespaceKind
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
)
from tests.core.controller.recovery import CLAIM_WINDOW_S, is_recovered, settled_world
from tests.core.controller_world import (
    LEASE_S,
    NO_BALANCING,
    TICK_S,
    World,
    fast_balancing_policy,
)


@pytest.mark.parametrize("kind", list(NamespaceKind))
def test_a_fleet_with_valid_leases_continues_without_a_stop(kind: NamespaceKind) -> None:
    world = settled_world(kind=kind)
    before = world.owners
    epochs = world.epochs
    world.lose_cluster_state(back_after_s=2)
    for _ in range(round(2 * CLAIM_WINDOW_S / TICK_S)):
        world.tick()
        assert all(world.executors_running(key) == [owner] for key, owner in before.items())
    assert world.owners == before
    assert all(record.epoch > epochs[key] for key, record in world.namespace.shards.items())
    assert {executor.incarnation_number for executor in world.executors.values()} == {1}


@pytest.mark.parametrize("kind", list(NamespaceKind))
def test_a_fleet_with_expired_leases_gets_its_shards_back(kind: NamespaceKind) -> None:
    world = settled_world(kind=kind)
    before = world.owners
    world.lose_cluster_state(back_after_s=3 * LEASE_S)
    assert not any(world.executors_running(key) for key in before)
    opened_at = world.now
    took_s = world.run_until(is_recovered, within_s=20)
    assert took_s == pytest.approx(CLAIM_WINDOW_S, abs=0.5)
    assert world.owners == before
    # Each shard was assigned once, late in the window.
    assert world.shards_moved_since(opened_at + CLAIM_WINDOW_S / 2) == sorted(before)
    assert {executor.incarnation_number for executor in world.executors.values()} == {1}


def test_shards_of_unreachable_executors_wait_for_their_leases() -> None:
    world = settled_world()
    before = world.owners
    world.partition("e1")
    world.crash("e2")
    world.lose_cluster_state(back_after_s=1)
    world.run_for(CLAIM_WINDOW_S - 0.5)
    assert {owner for owner in world.owners.values() if owner} == {"e3", "e4"}
    assert not any("e1" in world.executors_running(key) for key in before)
    world.run_until(is_recovered, within_s=10)
    unmoved = {key: owner for key, owner in before.items() if owner in {"e3", "e4"}}
    assert {key: world.owners[key] for key in unmoved} == unmoved


def test_a_late_executor_loses_its_shards_and_rejoins() -> None:
    world = settled_world()
    world.partition("e1")
    world.lose_cluster_state(back_after_s=1)
    world.run_until_settled(within_s=30)
    world.heal_partition("e1")
    world.run_for(seconds=5)
    assert world.executors["e1"].incarnation_number == 2
    assert world.executors["e1"].close_cause == "expired"


def test_a_leaving_executor_claims_its_shards_and_hands_them_off() -> None:
    world = settled_world()
    before = world.keys_owned_by("e1")
    world.executors["e1"].announce_leaving()
    world.executors["e1"].hangs_stopping = set(before[:1])
    world.lose_cluster_state()
    world.run_for(CLAIM_WINDOW_S - 0.5)
    assert world.keys_owned_by("e1") == before
    world.run_for(seconds=2)
    # Only the shard whose stop hangs remains.
    assert world.keys_owned_by("e1") == before[:1]


def test_a_new_leader_restarts_the_window_and_collects_claims_again() -> None:
    """This leader has no timers from its time as a follower. See `test_elections.py` for those."""
    world = settled_world()
    before = world.owners
    world.lose_cluster_state(back_after_s=3 * LEASE_S)
    world.run_for(CLAIM_WINDOW_S - 1)
    world.lose_leader()
    world.run_for(seconds=1)
    world.elect_leader()
    world.run_for(CLAIM_WINDOW_S - 0.5)
    assert not any(world.owners.values())
    world.run_until_settled(within_s=3)
    assert world.owners == before


def test_a_leader_stall_extends_the_window() -> None:
    world = settled_world()
    world.lose_cluster_state()
    world.run_for(CLAIM_WINDOW_S - 1)
    assert world.controller is not None
    world.controller.record_stall(3)
    # Step the controller in the next tick. The window had 1 s left, and now has 4 s.
    world.wake_at = world.now
    world.run_for(seconds=3)
    assert world.namespace.info.window is not None
    world.run_for(seconds=1.5)
    assert world.namespace.info.window is None


def test_shards_return_to_their_owners_although_commands_and_outcomes_get_lost() -> None:
    world = settled_world()
    before = world.owners
    world.loss_rng = random.Random(1)  # drops some commands and their outcomes
    world.lose_cluster_state(back_after_s=3 * LEASE_S)
    world.run_until(is_recovered, within_s=30)
    assert world.owners == before


def test_a_recovered_fleet_is_not_balanced_on_a_short_sample() -> None:
    """Balancing is on, but the new leader has seen the loads for too short a time to act."""
    world = World(executors=4, shards=16, policy=NO_BALANCING).run_until_settled()
    heavy_keys = world.keys_owned_by("e1")
    world.load_of = lambda key: 10.0 if key in heavy_keys else 1.0
    apply_ok(world.state, cmd.set_policy(fast_balancing_policy(mode=BalancerMode.ON)))
    before = world.owners
    world.lose_cluster_state()
    world.run_for(CLAIM_WINDOW_S + LEASE_S)
    assert world.namespace.info.window is None
    assert world.owners == before
    assert not world.leader_commands(commands.StartHandoffs)

    # With a longer sample, it does relieve e1.
    world.run_until(lambda w: w.owners != before, within_s=30)


def test_the_claim_window_and_initial_hold_overlap() -> None:
    """The first placement waits `initial_hold_s` for more executors. That runs in the window."""
    world = World(
        executors=2, shards=4, policy=replace(NO_BALANCING, initial_hold_s=5.0), is_recovering=True
    )
    took_s = world.run_until(World.is_settled, within_s=20)
    assert took_s == pytest.approx(CLAIM_WINDOW_S, abs=0.5)
    assert world.max_steps_per_tick < 6  # no busy loop
