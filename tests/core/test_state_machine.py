"""`ClusterState` creates and deletes namespaces, makes dry runs and remembers idempotency keys.

`state.check` is a dry run of `state.apply`, and `image()` is a comparable copy of the state. An
outcome's `created` is false if the command was a repeat, and its `count` is the number of shards
affected. A namespace here is fixed if it is built with shards, and otherwise open.

A command with an *idempotency key* is applied only once: a repeat gets the stored outcome. The
state keeps the last `ONCE_MAX` of those outcomes.
"""

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.policy import SHARDS_MAX, Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state_machine import NAMESPACES_MAX, ONCE_MAX, ClusterState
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

FIXED, OPEN = NamespaceKind.FIXED, NamespaceKind.OPEN


# Namespaces.


def test_a_fixed_namespace_has_its_shards_from_the_start_and_an_open_one_none() -> None:
    assert sorted(namespace_of(state_without_executors(shards=3)).shards) == ["0", "1", "2"]
    assert not namespace_of(state_without_executors()).shards


def test_create_is_idempotent_unless_the_kind_or_shard_count_differs() -> None:
    state = state_without_executors(shards=3)
    image = state.image()
    other_policy = cmd.create_namespace(FIXED, shard_count=3, policy=Policy(lease_ttl_s=99))
    assert not apply_ok(state, other_policy).created
    assert state.image() == image
    refusal = expect_refusal(state, cmd.create_namespace(FIXED, shard_count=4))
    assert refusal.reason is Reason.NAMESPACE_EXISTS
    refusal = expect_refusal(state, cmd.create_namespace(OPEN, shard_count=0))
    assert refusal.reason is Reason.NAMESPACE_EXISTS


@pytest.mark.parametrize(
    ("count", "max_shards"), [(0, 10), (-1, 10), (11, 10), (SHARDS_MAX + 1, 2**62)]
)
def test_a_fixed_namespace_has_at_least_one_shard_and_at_most_what_policy_allows(
    count: int, max_shards: int
) -> None:
    create = cmd.create_namespace(FIXED, shard_count=count, policy=Policy(max_shards=max_shards))
    assert expect_refusal(state_without_namespaces(), create).reason is Reason.INVALID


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


# Dry runs and idempotency keys.


def test_a_dry_run_of_any_kind_changes_nothing() -> None:
    state = state_with(executors=1, shards=1)
    image = state.image()
    for entry in (
        commands.Bootstrap(cluster_id="x", epoch_base=1),
        cmd.create_namespace(name="more"),
        commands.DeleteNamespace(namespace=NS, force=True),
        commands.MoveMember(node="n1", raft="10.0.0.1:1", api="http://a"),
        cmd.close_incarnation("e1"),
        cmd.with_idempotency_key(cmd.close_incarnation("e1")),
    ):
        state.check(entry)
    assert state.image() == image


def test_repeated_key_returns_stored_outcome() -> None:
    state = state_without_executors()
    declare = cmd.with_idempotency_key(cmd.declare_shards("a"))
    first, second = state.apply(declare), state.apply(declare)
    assert first == second == commands.Applied(count=1, created=True)
    assert state.check(declare) == first
    # Without the key, the command runs again and finds nothing to create.
    assert state.apply(cmd.declare_shards("a")) == commands.Applied()


def test_a_refusal_is_remembered_like_any_outcome() -> None:
    state = state_without_namespaces()
    declare = cmd.with_idempotency_key(cmd.declare_shards("a"))
    refusal = expect_refusal(state, declare)  # the namespace does not exist yet
    apply_ok(state, cmd.create_namespace())
    assert state.apply(declare) == refusal


def test_an_idempotency_key_reused_for_another_request_is_refused() -> None:
    state = state_without_executors()
    state.apply(cmd.with_idempotency_key(cmd.declare_shards("a")))
    other = cmd.with_idempotency_key(cmd.declare_shards("b"), request_digest="other")
    assert expect_refusal(state, other).reason is Reason.IDEMPOTENCY_KEY_REUSED
    assert list(namespace_of(state).shards) == ["a"]


def test_idempotency_keys_are_bounded() -> None:
    state = state_without_executors()
    for number in range(ONCE_MAX + 1):
        state.apply(cmd.with_idempotency_key(cmd.declare_shards("a"), key=str(number)))
    assert len(state.image().once) == ONCE_MAX  # the stored outcomes
    assert not state.remembers("0")
    assert state.remembers("1")
    # The oldest key was dropped, so another request can use it.
    other = cmd.with_idempotency_key(cmd.declare_shards("b"), key="0", request_digest="other")
    assert state.apply(other) == commands.Applied(count=1, created=True)


# Snapshots.


def test_image_round_trip() -> None:
    state = state_with(executors=2, shards=3, kind=OPEN)
    declare = cmd.with_idempotency_key(cmd.declare_shards("new"), key="k")
    state.apply(declare)
    restored = ClusterState.from_image(state.image())
    assert restored.image() == state.image()
    # The three assigned shards took one epoch each, counted from `EPOCH_BASE`.
    assert restored.next_epoch == EPOCH_BASE + 3
    assert restored.remembers("k")
    # A retry gets the stored outcome, although the shard exists by now.
    assert restored.apply(declare) == commands.Applied(count=1, created=True)
    assert ClusterState.from_image(ClusterState().image()).cluster_id is None
