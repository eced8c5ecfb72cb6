"""After `ForceNewCluster`, namespaces recover through claims.

The command lets a surviving node continue when the other members are lost for good. They may have
committed moves that it never saw, so each namespace keeps its table but opens a claim window. In
the window, executors report the shards that they run, and the highest epoch wins.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn, in a cluster with the
id "cluster".

`image()` is a comparable copy of a namespace's state. `leave_for_restart` makes an executor
announce a quick restart and leave.
"""

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    close_claim_window,
    epoch_of,
    expect_refusal,
    leave_for_restart,
    namespace_of,
    shard_record,
    state_with,
    state_without_namespaces,
    unassigned_keys,
)
from tests.core.command_builders import NS

NEW_EPOCH_BASE = 1 << 40
FORCE_NEW_CLUSTER = commands.ForceNewCluster(
    cluster_id="c2", former_id="cluster", epoch_base=NEW_EPOCH_BASE, at_ms=9
)


def state_after_forced_recovery() -> ClusterState:
    """The table still has shard 0 on e1 and shard 1 on e2."""
    state = state_with(executors=2, shards=2)
    apply_ok(state, FORCE_NEW_CLUSTER)
    return state


def test_every_namespace_opens_a_window_and_keeps_its_table() -> None:
    before = namespace_of(state_with(executors=2, shards=2))
    state = state_after_forced_recovery()
    namespace = namespace_of(state)
    window = namespace.info.window
    assert window is not None
    # The window lasts for the longest possible lease. `epoch_floor` is its first new epoch.
    assert (window.lease_s, window.epoch_floor) == (before.info.lease_bound_s, NEW_EPOCH_BASE)
    assert namespace.image().shards == before.image().shards
    assert namespace.revision > before.revision
    (opened,) = [e for e in namespace.events if e.kind is EventKind.CLAIMS_OPENED]
    assert (opened.detail, opened.at_ms) == ("cluster cluster is lost", FORCE_NEW_CLUSTER.at_ms)
    move = cmd.move_shard("0", target="e2")
    assert expect_refusal(state, move).reason is Reason.RECOVERING


def test_a_window_that_is_already_open_keeps_its_longer_duration() -> None:
    state = state_without_namespaces()
    # The namespace is recreated twice, and its window must still outlast the first lease of 30 s.
    for lease_ttl_s in (30.0, 10.0):
        apply_ok(state, cmd.create_namespace(policy=Policy(lease_ttl_s=lease_ttl_s)))
        apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    apply_ok(state, cmd.create_namespace(policy=Policy(lease_ttl_s=5.0)))
    apply_ok(state, FORCE_NEW_CLUSTER)
    window = namespace_of(state).info.window
    assert window is not None
    assert window.lease_s == 30.0


def test_a_move_that_only_the_lost_members_knew_is_adopted_from_a_higher_claim() -> None:
    state = state_after_forced_recovery()
    apply_ok(state, cmd.adopt_claims("e2", ("0", epoch_of(state, "0") + 7)))
    shard = shard_record(state, "0")
    assert (shard.executor, shard.cause, shard.previous) == ("e2", Cause.CLAIM, "e1")
    assert shard.epoch >= NEW_EPOCH_BASE


def test_an_older_claim_changes_nothing() -> None:
    state = state_after_forced_recovery()
    before = namespace_of(state).image().shards
    apply_ok(state, cmd.adopt_claims("e2", ("0", epoch_of(state, "0") - 1)))
    assert namespace_of(state).image().shards == before


def test_reservations_are_cancelled() -> None:
    state = state_with(executors=2, shards=2)
    leave_for_restart(state, "e1")
    apply_ok(state, FORCE_NEW_CLUSTER)
    assert not namespace_of(state).reservations
    # The returning executor does not get its shard back, and another one can claim it.
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert not namespace_of(state).owned("e1")
    assert unassigned_keys(state) == ["0"]
    apply_ok(state, cmd.adopt_claims("e2", ("0", epoch_of(state, "0") + 7)))
    assert shard_record(state, "0").executor == "e2"


def test_leave_during_window_reserves_nothing() -> None:
    state = state_after_forced_recovery()
    leave_for_restart(state, "e1")
    assert not namespace_of(state).reservations
    assert unassigned_keys(state) == ["0"]
    # After the window, the same announcement does reserve shards.
    close_claim_window(state)
    leave_for_restart(state, "e2")
    assert list(namespace_of(state).reservations) == ["e2"]


def test_window_closes_normally() -> None:
    state = state_after_forced_recovery()
    close_claim_window(state)
    assert namespace_of(state).info.window is None
