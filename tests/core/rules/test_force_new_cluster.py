"""After `ForceNewCluster`, namespaces recover through claims.

The command lets a surviving node continue when the other members are lost for good. They may have
committed moves that it never saw, so each namespace keeps its table but opens a claim window. New
epochs start at `NEW_EPOCH_BASE`.

In the window, executors report the shards that they run, and the highest epoch wins. A reservation
keeps shards for an executor that left for an announced restart (`leave_for_restart`), and
`placeable` holds the shards that are free to be assigned.
"""

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import Claim, NamespaceKind
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    close_claim_window,
    epoch_of,
    expect_refusal,
    leave_for_restart,
    namespace_of,
    state_with,
)
from tests.core.command_builders import NS

NEW_EPOCH_BASE = 1 << 40
FIXED = NamespaceKind.FIXED


def forced_state(executors: int = 2, shards: int = 2) -> ClusterState:
    """A fleet with assigned shards, just after the forced recovery."""
    state = state_with(executors=executors, shards=shards)
    apply_ok(
        state,
        commands.ForceNewCluster(
            cluster_id="c2", former_id="cluster", epoch_base=NEW_EPOCH_BASE, at_ms=9
        ),
    )
    return state


def claim(executor: str, key: str, at: int, *, is_held: bool = True) -> commands.AdoptClaims:
    """The executor reports that it has the shard under epoch `at`."""
    return commands.AdoptClaims(
        namespace=NS,
        executor=executor,
        incarnation=f"{executor}-1",
        claims=(Claim(key, at),),
        is_held=is_held,
        at_ms=1 << 42,
    )


def policy_with_lease(seconds: float) -> Policy:
    return Policy(lease_ttl_s=seconds)


def test_every_namespace_opens_a_window_and_keeps_its_table() -> None:
    before = namespace_of(state_with(executors=2, shards=2))
    state = forced_state()
    window = namespace_of(state).info.window
    assert window is not None
    # The window lasts for the longest possible lease. `epoch_floor` is its first new epoch.
    assert (window.lease_s, window.epoch_floor) == (before.info.lease_bound_s, NEW_EPOCH_BASE)
    assert namespace_of(state).image().shards == before.image().shards
    assert namespace_of(state).revision > before.revision
    (opened,) = [e for e in namespace_of(state).events if e.kind is EventKind.CLAIMS_OPENED]
    # The lost cluster's id is "cluster".
    assert (opened.detail, opened.at_ms) == ("cluster cluster is lost", 9)
    move = commands.MoveShard(namespace=NS, key="0", target="e2", at_ms=1)
    assert expect_refusal(state, move).reason is Reason.RECOVERING


def test_open_window_keeps_longest_lease() -> None:
    state = ClusterState()
    apply_ok(state, commands.Bootstrap(cluster_id="cluster", epoch_base=1))
    # The namespace is recreated twice, and its window must still outlast the first lease of 30 s.
    for policy in (policy_with_lease(30.0), policy_with_lease(10.0)):
        apply_ok(
            state,
            commands.CreateNamespace(
                namespace=NS, kind=FIXED, shard_count=1, policy=policy, at_ms=0
            ),
        )
        apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    apply_ok(
        state,
        commands.CreateNamespace(
            namespace=NS, kind=FIXED, shard_count=1, policy=policy_with_lease(5.0), at_ms=0
        ),
    )
    apply_ok(
        state,
        commands.ForceNewCluster(
            cluster_id="c2", former_id="cluster", epoch_base=NEW_EPOCH_BASE, at_ms=9
        ),
    )
    window = namespace_of(state).info.window
    assert window is not None
    assert window.lease_s == 30.0


def test_a_move_that_only_the_lost_members_knew_is_adopted_from_a_higher_claim() -> None:
    state = forced_state()
    old_epoch = epoch_of(state, "0")
    (owner, other) = ("e1", "e2") if "0" in namespace_of(state).owned("e1") else ("e2", "e1")
    apply_ok(state, claim(other, "0", old_epoch + 7))
    shard = namespace_of(state).shards["0"]
    assert (shard.executor, shard.cause, shard.previous) == (other, Cause.CLAIM, owner)
    assert shard.epoch >= NEW_EPOCH_BASE


def test_an_older_claim_changes_nothing() -> None:
    state = forced_state()
    before = namespace_of(state).image().shards
    (other,) = [e for e in ("e1", "e2") if "0" not in namespace_of(state).owned(e)]
    apply_ok(state, claim(other, "0", epoch_of(state, "0") - 1))
    assert namespace_of(state).image().shards == before


def test_reservations_are_cancelled() -> None:
    state = state_with(executors=2, shards=2)
    leave_for_restart(state, "e1")
    force = commands.ForceNewCluster(
        cluster_id="c2", former_id="cluster", epoch_base=NEW_EPOCH_BASE, at_ms=9
    )
    apply_ok(state, force)
    assert not namespace_of(state).reservations
    # The returning executor does not get its shard back, and another one can claim it.
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert not namespace_of(state).owned("e1")
    (key,) = namespace_of(state).placeable
    apply_ok(state, claim("e2", key, epoch_of(state, key) + 7))
    assert namespace_of(state).shards[key].executor == "e2"


def test_leave_during_window_reserves_nothing() -> None:
    state = forced_state()
    leave_for_restart(state, "e1")
    assert not namespace_of(state).reservations
    assert namespace_of(state).placeable
    # After the window, the same announcement does reserve shards.
    close_claim_window(state)
    leave_for_restart(state, "e2")
    assert list(namespace_of(state).reservations) == ["e2"]


def test_window_closes_normally() -> None:
    state = forced_state()
    close_claim_window(state)
    assert namespace_of(state).info.window is None
