"""A namespace that another cluster may serve waits one lease from its first executor.

During a switch to a standby cluster, the old cluster may renew leases until executors start to
arrive here. The claim window, which lasts one lease, therefore counts from the first arrival if the
namespace was restored from a backup, or if a *survivor* arrives: an executor with shards or a lease
(`lease_s`) from another cluster. Epochs are then raised to `clock_epoch`, a value derived from the
wall clock that the other cluster has not reached.

`World` runs the real controller against simulated executors in virtual time. Its `run_until`
returns the elapsed seconds. `CLAIM_WINDOW_S` is one lease plus 1 % for clock drift.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.ownership.decisions.membership import arrival_floor
from coordinator.core.ownership.trackers.timers_across_elections import ClusterTimers
from coordinator.core.state.claims import clock_epoch, epoch_ceiling
from coordinator.core.tracking.heartbeat import RequiredAction
from coordinator.core.tracking.intake import record_heartbeat, validate_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with, state_without_executors
from tests.core.command_builders import NS
from tests.core.controller.recovery import CLAIM_WINDOW_S, heartbeat_with_report, is_window_closed
from tests.core.controller_world import LEASE_S, NO_BALANCING, WALL_MS, World
from tests.core.heartbeats import NOW, build_heartbeat, new_soft_state

MARK_AS_RESTORED = commands.EndRestore(namespace=NS, by="ops", at_ms=0)
"""The command that ends a restore from a backup."""


def test_a_restored_namespace_waits_for_an_executor_and_then_for_one_lease():
    world = World(executors=0, shards=2, policy=NO_BALANCING, is_recovering=True)
    world.apply_command(MARK_AS_RESTORED)
    world.run_for(3 * LEASE_S)
    world.add_executor("e1")
    took_s = world.run_until(is_window_closed, within_s=2 * LEASE_S)
    assert took_s == pytest.approx(CLAIM_WINDOW_S, abs=0.3)
    # The epochs were raised within the last second.
    assert world.state.next_epoch > clock_epoch(world.wall_ms - 1_000)


@pytest.mark.parametrize(
    ("last_held", "waits_s"),
    [({}, CLAIM_WINDOW_S - 8.0), ({"0": 7}, CLAIM_WINDOW_S)],
    ids=["new process", "survivor"],
)
def test_only_a_survivor_prolongs_the_window_of_a_new_namespace(last_held, waits_s):
    world = World(executors=0, shards=2, policy=NO_BALANCING, is_recovering=True)
    world.run_for(seconds=8.0)
    world.add_executor("e1").last_held = last_held  # the epochs of shards that it ran before
    took_s = world.run_until(is_window_closed, within_s=2 * LEASE_S)
    assert took_s == pytest.approx(waits_s, abs=0.3)


def test_a_new_leader_counts_from_the_first_arrival():
    state = state_without_executors(shards=2, is_recovering=True)
    timers = ClusterTimers()  # records when this node saw each change, whichever node is leader
    apply_ok(state, MARK_AS_RESTORED)
    timers.observe(state, term=1, now=0.0)
    apply_ok(state, cmd.join("e1"))
    timers.observe(state, term=1, now=NOW)
    timers.observe(state, term=2, now=NOW + 1.0)
    # The new leader of term 2 closes the window one lease after the join, not after its election.
    controller = Controller(state, NOW + 1.0, timers)
    assert not controller.step(state, NOW + CLAIM_WINDOW_S - 0.1, WALL_MS).commands
    assert controller.step(state, NOW + CLAIM_WINDOW_S + 0.1, WALL_MS).commands


@pytest.mark.parametrize(
    ("is_restored", "first_arrival"),
    [(False, {"lease_ttl_s": LEASE_S}), (True, {"joining": True})],
    ids=["a survivor", "a new process in a restored namespace"],
)
def test_after_an_empty_window_executors_join_one_lease_after_the_first_arrival(
    is_restored, first_arrival
):
    """The window closed before any executor came, so the leader refuses joins for one lease."""
    state = state_without_executors(shards=2)
    soft = new_soft_state(state)

    def verdict_at(now, **fields):
        heartbeat = heartbeat_with_report(received_at=now, **fields)
        return validate_heartbeat(namespace_of(state), soft, heartbeat)

    # A new process in a namespace that was not restored suggests no other cluster.
    assert verdict_at(NOW, joining=True) is RequiredAction.JOIN
    if is_restored:
        apply_ok(state, MARK_AS_RESTORED)
    # No join is committed here, so an arrival 100 s later is the first one again.
    for arrived_at in (NOW, NOW + 100):
        ends_at = arrived_at + CLAIM_WINDOW_S
        assert verdict_at(arrived_at, **first_arrival).reason is commands.Reason.RECOVERING
        assert verdict_at(ends_at - 0.1, joining=True).reason is commands.Reason.RECOVERING
        assert verdict_at(ends_at + 0.1, joining=True) is RequiredAction.JOIN


def test_a_late_survivor_raises_the_epochs_once():
    world = World(executors=0, shards=2, policy=NO_BALANCING)
    arrived_ms = world.wall_ms
    survivor = heartbeat_with_report(lease_ttl_s=LEASE_S, received_at=world.now)
    validate_heartbeat(world.namespace, world.soft_state, survivor)
    world.run_for(seconds=3.0)
    (command,) = world.leader_commands(commands.RaiseEpochFloor)
    assert command.above == clock_epoch(arrived_ms)


def test_a_join_raises_the_counter_to_the_clock_unless_another_executor_is_known_to_run():
    state = state_with(executors=1, shards=1)
    namespace, soft = namespace_of(state), new_soft_state(state)

    def floor_for(executor, now=NOW, at_ms=7_000):
        join = build_heartbeat(executor, joining=True, received_at=now)
        return arrival_floor(namespace, soft, join, at_ms)

    assert floor_for("e2", at_ms=7_500) == clock_epoch(7_000) + (1 << 19)
    record_heartbeat(namespace, soft, build_heartbeat("e1"))
    assert floor_for("e2") == 0
    assert floor_for("e1") == floor_for("e2", now=NOW + LEASE_S) == clock_epoch(7_000)


@pytest.mark.parametrize("floor", [1 << 30, 1 << 60])
def test_the_floor_of_a_join_covers_inherited_shards_and_cannot_exhaust_the_counter(floor):
    state = state_with(executors=1, shards=1)
    join = cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1")
    apply_ok(state, replace(join, epoch_floor=floor))
    assert namespace_of(state).shards["0"].epoch == min(floor, epoch_ceiling(join.at_ms))
