"""`ClusterState` outside any one namespace: identity, epochs, members and idempotency keys.

`apply_ok` and `expect_refusal` apply a command and assert that outcome. `state.check` is a dry run,
and `image()` a comparable copy of the state. The builders bootstrap a cluster with the id
"cluster". `ForceNewCluster` and `RecoverCluster` continue it under a new id after log entries were
lost.

An outcome's `created` is false if the command was a repeat, and `resource` names what it concerns.
`epoch_base` is the lowest epoch that a cluster may issue. `state.moved` holds the new addresses of
Raft members. `invariant_violations` returns a message for each inconsistency.
"""

import pytest

from coordinator.core import commands
from coordinator.core import state_machine as state_module
from coordinator.core.commands import Reason
from coordinator.core.model.policy import SHARDS_MAX, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import EPOCH_MAX, NamespaceKind, Placement
from coordinator.core.state_machine import MEMBERS_MAX, NAMESPACES_MAX, ONCE_MAX, ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    EPOCH_BASE,
    apply_ok,
    assign_shards,
    close_claim_window,
    epoch_of,
    expect_refusal,
    namespace_of,
    state_with,
    state_without_executors,
    state_without_namespaces,
)
from tests.core.command_builders import NS
from tests.core.invariants import invariant_violations

FIXED, OPEN = NamespaceKind.FIXED, NamespaceKind.OPEN


def once(command: commands.Command, key: str = "k", digest: str = "d") -> commands.Once:
    """Give the command an idempotency key. `digest` identifies the request that used the key."""
    return commands.Once(key=key, digest=digest, command=command)


# Bootstrap.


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
    state = ClusterState()
    apply_ok(state, cmd.create_namespace(FIXED, shard_count=2))
    close_claim_window(state)
    apply_ok(state, cmd.join("e1"))
    assign_shards(state, ("0", "e1"), ("1", "e1"))
    apply_ok(state, commands.Bootstrap(cluster_id="c1", epoch_base=1))
    assert state.next_epoch == 3  # the two shards took epochs 1 and 2


def force(
    cluster_id: str = "c2", former_id: str = "cluster", epoch_base: int = 1 << 40
) -> commands.Command:
    return commands.ForceNewCluster(
        cluster_id=cluster_id, former_id=former_id, epoch_base=epoch_base, at_ms=9
    )


def test_forced_cluster_raises_epoch_counter() -> None:
    state = state_with(executors=1, shards=2)
    before = namespace_of(state).image().shards
    assert apply_ok(state, force()).created
    assert (state.cluster_id, state.former_id, state.next_epoch) == ("c2", "cluster", 1 << 40)
    assert namespace_of(state).image().shards == before


def test_forced_cluster_never_lowers_epoch_counter() -> None:
    state = state_with(executors=1, shards=2)
    newest = state.next_epoch
    apply_ok(state, force(epoch_base=1))
    assert state.next_epoch == newest


def test_force_is_idempotent() -> None:
    state = state_with(executors=1, shards=2)
    apply_ok(state, force())
    # The cluster "cluster" has already been replaced. Only naming the new one forces again.
    repeated = apply_ok(state, force(cluster_id="c3"))
    assert (repeated.resource, repeated.created) == ("c2", False)
    assert apply_ok(state, force("c3", "c2")).created


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (force(former_id="another"), Reason.CONFLICT),
        (force(former_id=""), Reason.CONFLICT),
        (force(cluster_id=""), Reason.INVALID),
        (force(cluster_id="cluster"), Reason.INVALID),
        (force(epoch_base=0), Reason.INVALID),
        (force(epoch_base=EPOCH_MAX + 1), Reason.INVALID),
    ],
)
def test_force_validates_its_arguments(command: commands.Command, reason: Reason) -> None:
    state = state_with(executors=1, shards=2)
    before = state.image()
    assert expect_refusal(state, command).reason is reason
    assert state.check(command) == expect_refusal(state, command)
    assert state.image() == before


def test_force_requires_bootstrap() -> None:
    assert expect_refusal(ClusterState(), force(former_id="")).reason is Reason.CONFLICT


def test_after_the_last_epoch_assignments_are_refused_but_an_executor_can_be_removed() -> None:
    state = ClusterState()
    apply_ok(state, commands.Bootstrap(cluster_id="c1", epoch_base=EPOCH_MAX))
    apply_ok(state, cmd.create_namespace(FIXED, shard_count=2))
    close_claim_window(state)
    apply_ok(state, cmd.join("e1"))
    assign_shards(state, ("0", "e1"))
    assert epoch_of(state, "0") == EPOCH_MAX
    one_more = commands.AssignShards(
        namespace=NS, placements=(Placement("1", "e1"),), cause=Cause.PLACED, at_ms=0
    )
    assert expect_refusal(state, one_more).reason is Reason.QUOTA_EXCEEDED
    apply_ok(state, cmd.close_incarnation("e1"))


# Namespaces.


def test_a_fixed_namespace_has_its_shards_from_the_start_and_an_open_one_none() -> None:
    assert sorted(namespace_of(state_without_executors(shards=3)).shards) == ["0", "1", "2"]
    assert not namespace_of(state_without_executors()).shards


def test_create_is_idempotent_unless_definition_differs() -> None:
    state = state_without_executors(shards=3)
    image = state.image()
    assert not apply_ok(
        state, cmd.create_namespace(FIXED, shard_count=3, policy=Policy(lease_ttl_s=99))
    ).created
    assert state.image() == image
    assert (
        expect_refusal(state, cmd.create_namespace(FIXED, shard_count=4)).reason
        is Reason.NAMESPACE_EXISTS
    )
    assert (
        expect_refusal(state, cmd.create_namespace(OPEN, shard_count=0)).reason
        is Reason.NAMESPACE_EXISTS
    )


@pytest.mark.parametrize("count", [0, -1, 11, SHARDS_MAX + 1])
def test_a_fixed_namespace_has_at_least_one_shard_and_at_most_what_policy_allows(
    count: int,
) -> None:
    policy = Policy(max_shards=10 if count < SHARDS_MAX else 2**62)
    outcome = expect_refusal(
        state_without_namespaces(), cmd.create_namespace(FIXED, shard_count=count, policy=policy)
    )
    assert outcome.reason is Reason.INVALID


def test_no_policy_allows_more_shards_than_the_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordinator.core.rules.shards.SHARDS_MAX", 2)
    state = state_without_executors(policy=Policy(max_shards=2**62))
    assert expect_refusal(state, cmd.declare_shards("a", "b", "c")).reason is Reason.QUOTA_EXCEEDED


def test_namespaces_are_bounded_in_number() -> None:
    state = state_without_namespaces()
    for number in range(NAMESPACES_MAX):
        state.apply(cmd.create_namespace(name=f"n{number}"))
    assert expect_refusal(state, cmd.create_namespace(name="more")).reason is Reason.QUOTA_EXCEEDED
    assert not apply_ok(state, cmd.create_namespace(name="n0")).created


def test_deleting_namespace_with_executors_requires_force() -> None:
    state = state_with(executors=2, shards=2)
    outcome = expect_refusal(state, commands.DeleteNamespace(namespace=NS))
    assert outcome.reason is Reason.NAMESPACE_NOT_EMPTY
    apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    assert expect_refusal(state, cmd.join("e1")).reason is Reason.NAMESPACE_NOT_FOUND
    result = expect_refusal(state, commands.DeleteNamespace(namespace=NS))
    assert result.reason is Reason.NAMESPACE_NOT_FOUND


def test_recreated_namespace_has_higher_revisions_and_epochs() -> None:
    state = state_with(executors=1, shards=1)
    old_revision, old_epoch = namespace_of(state).revision, epoch_of(state, "0")
    apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    apply_ok(state, cmd.create_namespace(FIXED, shard_count=1))
    close_claim_window(state)
    assert namespace_of(state).info.created_revision > old_revision
    apply_ok(state, cmd.join("e1"))
    assign_shards(state, ("0", "e1"))
    assert epoch_of(state, "0") > old_epoch


def test_namespaces_with_common_prefix_are_independent() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.create_namespace(FIXED, shard_count=1, name=NS + "2"))
    before = namespace_of(state, NS + "2").image()
    apply_ok(state, cmd.close_incarnation("e1"))
    apply_ok(state, commands.DeleteNamespace(namespace=NS))
    assert namespace_of(state, NS + "2").image() == before


# Raft members that change their address.


def move_member(
    node: str = "n1", raft: str = "10.0.0.1:1", api: str = "http://a"
) -> commands.MoveMember:
    return commands.MoveMember(node=node, raft=raft, api=api)


def test_latest_member_move_wins() -> None:
    state = state_without_namespaces()
    assert apply_ok(state, move_member()) == commands.Applied(resource="n1", created=True)
    first = state.moved["n1"].revision
    assert apply_ok(state, move_member(raft="10.0.0.2:1")).created
    assert state.moved["n1"].raft == "10.0.0.2:1"
    assert state.moved["n1"].revision > first
    assert ClusterState.from_image(state.image()).image() == state.image()
    assert invariant_violations(state) == []
    # The invariant check also covers the revisions of moved members.
    state.next_revision = 1
    assert "n1: revision 2 was never handed out" in invariant_violations(state)


def test_member_move_is_idempotent() -> None:
    state = state_without_namespaces()
    apply_ok(state, move_member())
    image = state.image()
    assert apply_ok(state, move_member()) == commands.Applied(resource="n1")
    assert state.image() == image


@pytest.mark.parametrize(
    "command",
    [
        move_member(node=""),
        move_member(raft=""),
        move_member(api=""),
        move_member(raft="h" * 262),
        move_member(api="h" * 513),
    ],
)
def test_a_move_needs_a_name_an_address_and_a_url_of_bounded_length(
    command: commands.MoveMember,
) -> None:
    assert expect_refusal(state_without_namespaces(), command).reason is Reason.INVALID


def test_two_members_cannot_move_to_one_address() -> None:
    state = state_without_namespaces()
    apply_ok(state, move_member())
    assert expect_refusal(state, move_member("n2")).reason is Reason.CONFLICT


def test_member_limit_allows_moving_known_members() -> None:
    state = state_without_namespaces()
    for number in range(MEMBERS_MAX):
        apply_ok(state, move_member(f"n{number}", f"h:{number}"))
    assert expect_refusal(state, move_member("more", "h:99")).reason is Reason.QUOTA_EXCEEDED
    assert apply_ok(state, move_member("n1", "h:99")).created


# Dry runs and remembered requests.


def test_a_dry_run_of_any_kind_changes_nothing() -> None:
    state = state_with(executors=1, shards=1)
    image = state.image()
    for entry in (
        commands.Bootstrap(cluster_id="x", epoch_base=1),
        cmd.create_namespace(name="more"),
        commands.DeleteNamespace(namespace=NS, force=True),
        move_member(),
        cmd.close_incarnation("e1"),
        once(cmd.close_incarnation("e1")),
    ):
        state.check(entry)
    assert state.image() == image


def test_repeated_key_returns_stored_outcome() -> None:
    state = state_without_executors()
    first = state.apply(once(cmd.declare_shards("a")))
    second = state.apply(once(cmd.declare_shards("a")))
    assert first == second == commands.Applied(count=1, created=True)
    assert state.check(once(cmd.declare_shards("a"))) == first
    assert isinstance(first, commands.Applied)
    # Without the key, the command runs again and finds nothing to create.
    assert state.apply(cmd.declare_shards("a")) == commands.Applied()


def test_a_refusal_is_remembered_like_any_outcome() -> None:
    state = state_without_namespaces()
    first = state.apply(once(cmd.declare_shards("a")))
    apply_ok(state, cmd.create_namespace())
    assert state.apply(once(cmd.declare_shards("a"))) == first
    assert isinstance(first, commands.Refused)


def test_an_idempotency_key_reused_for_another_request_is_refused() -> None:
    state = state_without_executors()
    state.apply(once(cmd.declare_shards("a")))
    other = once(cmd.declare_shards("b"), digest="other")
    assert expect_refusal(state, other).reason is Reason.IDEMPOTENCY_KEY_REUSED
    assert list(namespace_of(state).shards) == ["a"]


def test_idempotency_keys_are_bounded() -> None:
    state = state_without_executors()
    for number in range(ONCE_MAX + 1):
        state.apply(once(cmd.declare_shards("a"), key=str(number)))
    assert len(state.image().once) == ONCE_MAX
    assert (state.remembers("0"), state.remembers("1")) == (False, True)
    # The oldest key was dropped, so another request can use it.
    assert state.apply(once(cmd.declare_shards("b"), key="0", digest="other")) == commands.Applied(
        count=1, created=True
    )


# Snapshots and self-checks.


def test_image_round_trip() -> None:
    state = state_with(executors=2, shards=3)
    state.apply(once(cmd.declare_shards("0")))
    twin = ClusterState.from_image(state.image())
    assert twin.image() == state.image()
    # The three shards took one epoch each.
    assert twin.next_epoch == EPOCH_BASE + 3
    assert twin.apply(once(cmd.declare_shards("0"))) == commands.Applied()
    assert ClusterState.from_image(ClusterState().image()).cluster_id is None


def test_invariants_detect_stale_counters() -> None:
    state = state_with(executors=1, shards=1)
    state.next_epoch = epoch_of(state, "0")
    state.next_revision = namespace_of(state).revision
    violations = invariant_violations(state)
    assert len(violations) == 2
    assert all("was never handed out" in message for message in violations)
    assert invariant_violations(state_module.ClusterState()) == []


def test_a_membership_change_forgets_the_members_move() -> None:
    state = ClusterState()
    state.apply(move_member("n1"))
    assert state.apply(commands.ChangeMembers(node="n1")) == commands.Applied(resource="n1")
    # n1's address is free again.
    assert state.apply(move_member("n2")) == commands.Applied(resource="n2", created=True)


def test_a_recovery_changes_the_id_and_skips_epochs_even_if_the_clock_went_back() -> None:
    state = ClusterState()
    # A cluster that was never bootstrapped cannot be recovered.
    assert isinstance(
        state.apply(commands.RecoverCluster(cluster_id="a", epoch_base=1, at_ms=1)),
        commands.Refused,
    )
    state.apply(commands.Bootstrap(cluster_id="first", epoch_base=1 << 30))
    state.apply(commands.RecoverCluster(cluster_id="a", epoch_base=1, at_ms=1))
    # The clock's `epoch_base` is behind the counter, so a margin of 2^26 epochs is skipped.
    # Revisions skip ahead too.
    assert (state.cluster_id, state.next_epoch) == ("first.a", (1 << 30) + (1 << 26))
    assert state.next_revision > 1 << 20
    # A second recovery replaces the id's suffix. Its `epoch_base` is ahead, and is used as it is.
    state.apply(commands.RecoverCluster(cluster_id="b", epoch_base=1 << 40, at_ms=1))
    assert (state.cluster_id, state.next_epoch) == ("first.b", 1 << 40)
