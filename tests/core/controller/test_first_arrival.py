"""A namespace that another cluster may serve waits one lease from its first executor.

During a switch to a standby cluster, the old cluster may renew leases until executors start to
arrive here. The claim window (`WINDOW_S`, one lease) therefore counts from the first arrival if the
namespace was restored from a backup, or if a *survivor* arrives: an executor with shards or a lease
from another cluster. Epochs are then raised to `clock_epoch`, a value derived from the wall clock
that the other cluster has not reached.

`World` runs the real controller against simulated executors in virtual time. `END_RESTORE` marks
the namespace as restored. `validate_heartbeat` returns `JOIN` if the executor may join, and a
refusal with the reason `RECOVERING` if it must wait.
"""

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.state.claims import clock_epoch
from coordinator.core.tracking.heartbeat import RequiredAction
from coordinator.core.tracking.timers import ClusterTimers
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_without_executors
from tests.core.command_builders import NS
from tests.core.controller.test_claim_window import (
    LEASE_S,
    NO_BALANCING,
    NOW,
    WINDOW_S,
    build_heartbeat,
    new_soft_state,
)
from tests.core.controller_world import WALL_MS, World

END_RESTORE = commands.EndRestore(namespace=NS, by="ops", at_ms=0)


def is_window_closed(world):
    return world.namespace.info.window is None


def test_a_restored_namespace_waits_for_an_executor_and_then_for_one_lease():
    world = World(executors=0, shards=2, policy=NO_BALANCING, is_recovering=True)
    world.apply_command(END_RESTORE)
    world.run_for(3 * LEASE_S).add_executor("e1")
    assert world.run_until(is_window_closed, within_s=2 * LEASE_S) == pytest.approx(
        WINDOW_S, abs=0.3
    )
    # The epochs were raised within the last second.
    assert world.state.next_epoch > clock_epoch(WALL_MS + round(world.now * 1000) - 1_000)


@pytest.mark.parametrize(
    ("last_held", "waits_s"),
    [({}, WINDOW_S - 8.0), ({"0": 7}, WINDOW_S)],
    ids=["new process", "survivor"],
)
def test_only_a_survivor_prolongs_the_window_of_a_new_namespace(last_held, waits_s):
    world = World(executors=0, shards=2, policy=NO_BALANCING, is_recovering=True)
    world.run_for(seconds=8.0).add_executor(
        "e1"
    ).last_held = last_held  # the epochs of shards that it ran before
    assert world.run_until(is_window_closed, within_s=2 * LEASE_S) == pytest.approx(
        waits_s, abs=0.3
    )


def test_a_new_leader_counts_from_the_first_arrival():
    state, timers = state_without_executors(shards=2, is_recovering=True), ClusterTimers()
    apply_ok(state, END_RESTORE)
    timers.observe(state, term=1, now=0.0)
    apply_ok(state, cmd.join("e1"))
    timers.observe(state, term=1, now=NOW)
    timers.observe(state, term=2, now=NOW + 1.0)
    # The new leader of term 2 closes the window one lease after the join, not after its election.
    controller = Controller(state, NOW + 1.0, timers)
    assert not controller.step(state, NOW + WINDOW_S - 0.1, WALL_MS).commands
    assert controller.step(state, NOW + WINDOW_S + 0.1, WALL_MS).commands


@pytest.mark.parametrize("is_restored", [False, True])
def test_after_an_empty_window_executors_join_one_lease_after_the_first_arrival(is_restored):
    """The window closed before any executor came, so the leader refuses joins for one lease."""
    state = state_without_executors(shards=2)
    soft = new_soft_state(state)

    def validate_heartbeat_after(after_s, **fields):
        return soft.validate_heartbeat(
            namespace_of(state), build_heartbeat(received_at=NOW + after_s, **fields)
        )

    # A new process suggests no other cluster.
    assert validate_heartbeat_after(0.0, joining=True) is RequiredAction.JOIN
    if is_restored:
        apply_ok(state, END_RESTORE)
    # In a restored namespace any executor starts the wait. Otherwise only one with a lease does.
    first_arrival_fields = {"joining": True} if is_restored else {"lease_s": LEASE_S}
    for began_s in (0.0, 100.0):  # by 100 s the first executor has gone, so the wait starts again
        assert (
            validate_heartbeat_after(began_s, **first_arrival_fields).reason
            is commands.Reason.RECOVERING
        )
        assert (
            validate_heartbeat_after(began_s + WINDOW_S - 0.1, joining=True).reason
            is commands.Reason.RECOVERING
        )
        assert (
            validate_heartbeat_after(began_s + WINDOW_S + 0.1, joining=True) is RequiredAction.JOIN
        )


def test_a_late_survivor_raises_the_epochs_once():
    world = World(executors=0, shards=2, policy=NO_BALANCING)
    world.soft_state.validate_heartbeat(
        world.namespace, build_heartbeat(lease_s=LEASE_S, received_at=world.now)
    )
    (floor,) = world.run_for(seconds=3.0).leader_commands(commands.RaiseEpochFloor)
    assert floor.above == clock_epoch(WALL_MS + 100_000)  # the world's clock starts at 100 s
