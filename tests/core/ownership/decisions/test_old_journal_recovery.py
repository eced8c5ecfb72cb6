"""The claim window that opens when a cluster finds that it has restarted from old Raft logs.

The stored owners may still be running, and other executors may claim their shards with higher
epochs. An executor claims the shards that it runs, and those in `last_held`, which it stopped after
a lost lease. Before this kind of window closes, it is *sealed*: still open, but closed to claims.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on.
"""

from dataclasses import replace

from coordinator.core import commands
from coordinator.core.ownership.trackers.claims import rejected_claims
from coordinator.core.state.claims import EPOCH_MARGIN, epoch_ceiling
from coordinator.core.tracking.intake import validate_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    epoch_of,
    expect_refusal,
    namespace_of,
    state_with,
)
from tests.core.command_builders import NS
from tests.core.controller_world import WALL_MS, World
from tests.core.heartbeats import build_heartbeat, new_soft_state, reported_epochs

RECOVER = commands.RecoverCluster(cluster_id="2", epoch_base=1, at_ms=1, outdated_id="cluster")
"""Starts a recovery, because the cluster with the ID "cluster" has been serving from old logs."""
LOST_EPOCH = 9_999
"""An epoch above any in the stored state."""


def test_a_sealed_window_accepts_no_claims_and_renews_only_owned_shards():
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    # `created_revision` identifies the namespace, which the first revision created.
    close = commands.CloseWindow(namespace=NS, created_revision=1, at_ms=1)
    seal = replace(close, only_seals=True)
    apply_ok(state, RECOVER)
    assert namespace.info.window is not None

    apply_ok(state, close)
    assert namespace.info.window is not None  # it cannot be closed before it is sealed
    apply_ok(state, seal)
    assert namespace.info.window.is_sealed

    # Claims are refused, from a known executor and from a joining one.
    expect_refusal(state, cmd.adopt_claims("e1", ("1", LOST_EPOCH)))
    assert expect_refusal(state, replace(cmd.join("new"), claimed=LOST_EPOCH)).cause == "expired"
    # A heartbeat is accepted (None), but its claim to the shard of e2 is rejected.
    shards = reported_epochs({"0": epoch_of(state, "0"), "1": LOST_EPOCH})
    heartbeat = build_heartbeat("e1", shards=shards, at_ms=WALL_MS)
    assert validate_heartbeat(namespace, new_soft_state(state), heartbeat) is None
    assert rejected_claims(namespace, heartbeat) == ["1"]


def test_a_stored_owner_that_is_running_stops_before_the_claimant_starts():
    world = World().run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.apply_command(RECOVER)
    world.executors["e2"].last_held[key] = LOST_EPOCH
    world.run_for(seconds=9.0)
    world.partition("e1")  # late in the window, with a freshly renewed lease
    # e2 claims the shard with a higher epoch, but must wait for the 10 s lease of e1 to end.
    took_s = world.run_until(lambda w: w.executors_running(key) == ["e2"], within_s=12.0)
    assert took_s > 10.0


def test_ever_higher_claims_neither_prolong_the_window_nor_exhaust_epochs():
    world = World().run_until_settled()
    world.apply_command(RECOVER)
    for _ in range(21):  # just over two leases
        # e2 claims the highest epoch that is plausible at this time, and an implausible one.
        ceiling = epoch_ceiling(world.wall_ms)
        world.executors["e2"].last_held |= {"0": ceiling, "1": 2**53 - 1}
        world.run_for(seconds=1.0)
    # The window has closed, and the leader raised the epoch counter only once. It did so for a
    # plausible claim: the counter is nowhere near 2**53. `EPOCH_MARGIN` is the number of epochs
    # that a recovery skips, in case lost entries issued them.
    assert world.namespace.info.window is None
    assert len(world.leader_commands(commands.RaiseEpochFloor)) == 1
    assert world.state.next_epoch < ceiling + EPOCH_MARGIN
