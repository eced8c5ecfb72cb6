"""The cluster's id and epoch counter: bootstrapping, and continuing after log entries were lost.

Two commands continue a cluster under a new id: `ForceNewCluster` after the other members were lost
for good, and `RecoverCluster` while they keep running. `epoch_base` is the lowest epoch that the
cluster may then issue, and comes from the leader's clock.

An outcome's `created` is false if the command was a repeat, and its `resource` is the cluster's id.
`state.check` is a dry run of a command. `state_with` builds a cluster with the id "cluster".

`image()` is a comparable copy of the replicated state.
"""

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.types import EPOCH_MAX, NamespaceKind
from coordinator.core.state.claims import EPOCH_MARGIN
from coordinator.core.state_machine import RECOVERY_GAP, ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    assign_shards,
    close_claim_window,
    epoch_of,
    expect_refusal,
    namespace_of,
    state_with,
)

NEW_EPOCH_BASE = 1 << 40


def test_bootstrap_sets_id_and_epoch_base_once() -> None:
    state = ClusterState()
    assert apply_ok(state, commands.Bootstrap(cluster_id="c1", epoch_base=500)).created
    assert (state.cluster_id, state.next_epoch) == ("c1", 500)
    repeated = expect_refusal(state, commands.Bootstrap(cluster_id="c2", epoch_base=900))
    assert repeated.reason is Reason.CONFLICT


@pytest.mark.parametrize(
    ("cluster_id", "epoch_base"), [("", 1), ("c", 0), ("c", -1), ("c", EPOCH_MAX + 1)]
)
def test_bootstrap_validates_id_and_epoch(cluster_id: str, epoch_base: int) -> None:
    command = commands.Bootstrap(cluster_id=cluster_id, epoch_base=epoch_base)
    assert expect_refusal(ClusterState(), command).reason is Reason.INVALID


def test_bootstrap_never_lowers_epoch_counter() -> None:
    state = ClusterState()  # not bootstrapped yet, so its epochs start at 1
    apply_ok(state, cmd.create_namespace(NamespaceKind.FIXED, shard_count=2))
    close_claim_window(state)
    apply_ok(state, cmd.join("e1"))
    assign_shards(state, ("0", "e1"), ("1", "e1"))
    apply_ok(state, commands.Bootstrap(cluster_id="c1", epoch_base=1))
    assert state.next_epoch == 3  # the two shards took epochs 1 and 2


def force_command(
    *, cluster_id: str = "c2", former_id: str = "cluster", epoch_base: int = NEW_EPOCH_BASE
) -> commands.Command:
    return commands.ForceNewCluster(
        cluster_id=cluster_id, former_id=former_id, epoch_base=epoch_base, at_ms=9
    )


def test_forced_cluster_raises_epoch_counter() -> None:
    state = state_with(executors=1, shards=2)
    before = namespace_of(state).image().shards
    assert apply_ok(state, force_command()).created
    assert state.cluster_id == "c2"
    assert state.former_id == "cluster"
    assert state.next_epoch == NEW_EPOCH_BASE
    assert namespace_of(state).image().shards == before


def test_forced_cluster_never_lowers_epoch_counter() -> None:
    state = state_with(executors=1, shards=2)
    next_epoch_before = state.next_epoch
    apply_ok(state, force_command(epoch_base=1))
    assert state.next_epoch == next_epoch_before


def test_force_is_idempotent() -> None:
    state = state_with(executors=1, shards=2)
    apply_ok(state, force_command())
    # The cluster "cluster" has already been replaced. Only naming the new one forces again.
    repeated = apply_ok(state, force_command(cluster_id="c3"))
    assert (repeated.resource, repeated.created) == ("c2", False)
    assert apply_ok(state, force_command(cluster_id="c3", former_id="c2")).created


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (force_command(former_id="another"), Reason.CONFLICT),
        (force_command(former_id=""), Reason.CONFLICT),
        (force_command(cluster_id=""), Reason.INVALID),
        (force_command(cluster_id="cluster"), Reason.INVALID),
        (force_command(epoch_base=0), Reason.INVALID),
        (force_command(epoch_base=EPOCH_MAX + 1), Reason.INVALID),
    ],
)
def test_force_validates_its_arguments(command: commands.Command, reason: Reason) -> None:
    state = state_with(executors=1, shards=2)
    before = state.image()
    assert expect_refusal(state, command).reason is reason
    assert state.check(command) == expect_refusal(state, command)
    assert state.image() == before


def test_force_requires_bootstrap() -> None:
    assert expect_refusal(ClusterState(), force_command(former_id="")).reason is Reason.CONFLICT


def test_after_the_last_epoch_assignments_are_refused_but_an_executor_can_be_removed() -> None:
    state = ClusterState()
    apply_ok(state, commands.Bootstrap(cluster_id="c1", epoch_base=EPOCH_MAX))
    apply_ok(state, cmd.create_namespace(NamespaceKind.FIXED, shard_count=2))
    close_claim_window(state)
    apply_ok(state, cmd.join("e1"))
    assign_shards(state, ("0", "e1"))
    assert epoch_of(state, "0") == EPOCH_MAX
    one_more = cmd.assign_shards(("1", "e1"))
    assert expect_refusal(state, one_more).reason is Reason.QUOTA_EXCEEDED
    apply_ok(state, cmd.close_incarnation("e1"))


def test_a_recovery_requires_bootstrap() -> None:
    expect_refusal(ClusterState(), commands.RecoverCluster(cluster_id="a", epoch_base=1, at_ms=1))


def test_a_recovery_changes_the_id_and_skips_epochs_even_if_the_clock_went_back() -> None:
    state, first_epoch = ClusterState(), 1 << 30
    apply_ok(state, commands.Bootstrap(cluster_id="first", epoch_base=first_epoch))
    apply_ok(state, commands.RecoverCluster(cluster_id="a", epoch_base=1, at_ms=1))
    # The command's id becomes a suffix of the first one. The clock is behind the counter, so a
    # margin of epochs is skipped. Revisions skip ahead too.
    assert (state.cluster_id, state.next_epoch) == ("first.a", first_epoch + EPOCH_MARGIN)
    assert state.next_revision > RECOVERY_GAP
    # Nodes of all releases must compute the same counters, so these distances must not change.
    assert (EPOCH_MARGIN, RECOVERY_GAP) == (1 << 26, 1 << 20)
    # A second recovery replaces the id's suffix. Its `epoch_base` is ahead, and is used as it is.
    apply_ok(state, commands.RecoverCluster(cluster_id="b", epoch_base=NEW_EPOCH_BASE, at_ms=1))
    assert (state.cluster_id, state.next_epoch) == ("first.b", NEW_EPOCH_BASE)
