"""`ClusterState` outside any one namespace: identity, epochs, members and idempotency keys.

`applied` and `refused` apply a command and assert that outcome. `state.check` is a dry run, and
`image()` a comparable copy of the state. The builders bootstrap a cluster with the id "cluster".
`ForceNewCluster` and `RecoverCluster` continue it under a new id after log entries were lost.

An outcome's `created` is false if the command was a repeat, and `resource` names what it concerns.
`epoch_base` is the lowest epoch that a cluster may issue. `state.moved` holds the new addresses of
Raft members. `check_invariants` returns a message for each inconsistency.
"""

import pytest

from coordinator.core import commands as c
from coordinator.core import state_machine as state_module
from coordinator.core.commands import Reason
from coordinator.core.model.policy import SHARDS_MAX, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import EPOCH_MAX, NamespaceKind, Placement
from coordinator.core.state_machine import MEMBERS_MAX, NAMESPACES_MAX, ONCE_MAX, ClusterState
from tests.core.builders import (
    EPOCH_BASE,
    NS,
    applied,
    assign,
    bootstrapped,
    close,
    close_window,
    create,
    declare,
    empty,
    epoch,
    fleet,
    join,
    namespace_of,
    refused,
)
from tests.core.invariants import check_invariants

FIXED, OPEN = NamespaceKind.FIXED, NamespaceKind.OPEN


def once(command: c.Command, key: str = "k", digest: str = "d") -> c.Once:
    """Give the command an idempotency key. `digest` identifies the request that used the key."""
    return c.Once(key=key, digest=digest, command=command)


# Bootstrap.


def test_bootstrap_sets_id_and_epoch_base_once() -> None:
    state = ClusterState()
    assert applied(state, c.Bootstrap(cluster_id="c1", epoch_base=500)).created
    assert (state.cluster_id, state.next_epoch) == ("c1", 500)
    repeated = refused(state, c.Bootstrap(cluster_id="c2", epoch_base=900))
    assert repeated.reason is Reason.CONFLICT


@pytest.mark.parametrize(
    ("cluster_id", "epoch_base"), [("", 1), ("c", 0), ("c", -1), ("c", EPOCH_MAX + 1)]
)
def test_bootstrap_validates_id_and_epoch(cluster_id: str, epoch_base: int) -> None:
    command = c.Bootstrap(cluster_id=cluster_id, epoch_base=epoch_base)
    assert refused(ClusterState(), command).reason is Reason.INVALID


def test_bootstrap_never_lowers_epoch_counter() -> None:
    state = ClusterState()
    applied(state, create(FIXED, 2))
    close_window(state)
    applied(state, join("e1"))
    assign(state, ("0", "e1"), ("1", "e1"))
    applied(state, c.Bootstrap(cluster_id="c1", epoch_base=1))
    assert state.next_epoch == 3  # the two shards took epochs 1 and 2


def force(
    cluster_id: str = "c2", former_id: str = "cluster", epoch_base: int = 1 << 40
) -> c.Command:
    return c.ForceNewCluster(
        cluster_id=cluster_id, former_id=former_id, epoch_base=epoch_base, at_ms=9
    )


def test_forced_cluster_raises_epoch_counter() -> None:
    state = fleet(executors=1, shards=2)
    before = namespace_of(state).image().shards
    assert applied(state, force()).created
    assert (state.cluster_id, state.former_id, state.next_epoch) == ("c2", "cluster", 1 << 40)
    assert namespace_of(state).image().shards == before


def test_forced_cluster_never_lowers_epoch_counter() -> None:
    state = fleet(executors=1, shards=2)
    newest = state.next_epoch
    applied(state, force(epoch_base=1))
    assert state.next_epoch == newest


def test_force_is_idempotent() -> None:
    state = fleet(executors=1, shards=2)
    applied(state, force())
    # The cluster "cluster" has already been replaced. Only naming the new one forces again.
    repeated = applied(state, force(cluster_id="c3"))
    assert (repeated.resource, repeated.created) == ("c2", False)
    assert applied(state, force("c3", "c2")).created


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
def test_force_validates_its_arguments(command: c.Command, reason: Reason) -> None:
    state = fleet(executors=1, shards=2)
    before = state.image()
    assert refused(state, command).reason is reason
    assert state.check(command) == refused(state, command)
    assert state.image() == before


def test_force_requires_bootstrap() -> None:
    assert refused(ClusterState(), force(former_id="")).reason is Reason.CONFLICT


def test_after_the_last_epoch_assignments_are_refused_but_an_executor_can_be_removed() -> None:
    state = ClusterState()
    applied(state, c.Bootstrap(cluster_id="c1", epoch_base=EPOCH_MAX))
    applied(state, create(FIXED, 2))
    close_window(state)
    applied(state, join("e1"))
    assign(state, ("0", "e1"))
    assert epoch(state) == EPOCH_MAX
    one_more = c.AssignShards(
        namespace=NS, placements=(Placement("1", "e1"),), cause=Cause.PLACED, at_ms=0
    )
    assert refused(state, one_more).reason is Reason.QUOTA_EXCEEDED
    applied(state, close("e1"))


# Namespaces.


def test_a_fixed_namespace_has_its_shards_from_the_start_and_an_open_one_none() -> None:
    assert sorted(namespace_of(empty(shards=3)).shards) == ["0", "1", "2"]
    assert not namespace_of(empty()).shards


def test_create_is_idempotent_unless_definition_differs() -> None:
    state = empty(shards=3)
    image = state.image()
    assert not applied(state, create(FIXED, 3, policy=Policy(lease_ttl_s=99))).created
    assert state.image() == image
    assert refused(state, create(FIXED, 4)).reason is Reason.NAMESPACE_EXISTS
    assert refused(state, create(OPEN, 0)).reason is Reason.NAMESPACE_EXISTS


@pytest.mark.parametrize("count", [0, -1, 11, SHARDS_MAX + 1])
def test_a_fixed_namespace_has_at_least_one_shard_and_at_most_what_policy_allows(
    count: int,
) -> None:
    policy = Policy(max_shards=10 if count < SHARDS_MAX else 2**62)
    outcome = refused(bootstrapped(), create(FIXED, count, policy=policy))
    assert outcome.reason is Reason.INVALID


def test_no_policy_allows_more_shards_than_the_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordinator.core.rules.shards.SHARDS_MAX", 2)
    state = empty(policy=Policy(max_shards=2**62))
    assert refused(state, declare("a", "b", "c")).reason is Reason.QUOTA_EXCEEDED


def test_namespaces_are_bounded_in_number() -> None:
    state = bootstrapped()
    for number in range(NAMESPACES_MAX):
        state.apply(create(name=f"n{number}"))
    assert refused(state, create(name="more")).reason is Reason.QUOTA_EXCEEDED
    assert not applied(state, create(name="n0")).created


def test_deleting_namespace_with_executors_requires_force() -> None:
    state = fleet(executors=2, shards=2)
    outcome = refused(state, c.DeleteNamespace(namespace=NS))
    assert outcome.reason is Reason.NAMESPACE_NOT_EMPTY
    applied(state, c.DeleteNamespace(namespace=NS, force=True))
    assert refused(state, join("e1")).reason is Reason.NAMESPACE_NOT_FOUND
    result = refused(state, c.DeleteNamespace(namespace=NS))
    assert result.reason is Reason.NAMESPACE_NOT_FOUND


def test_recreated_namespace_has_higher_revisions_and_epochs() -> None:
    state = fleet(executors=1, shards=1)
    old_revision, old_epoch = namespace_of(state).revision, epoch(state)
    applied(state, c.DeleteNamespace(namespace=NS, force=True))
    applied(state, create(FIXED, 1))
    close_window(state)
    assert namespace_of(state).info.created_revision > old_revision
    applied(state, join("e1"))
    assign(state, ("0", "e1"))
    assert epoch(state) > old_epoch


def test_namespaces_with_common_prefix_are_independent() -> None:
    state = fleet(executors=1, shards=1)
    applied(state, create(FIXED, 1, name=NS + "2"))
    before = namespace_of(state, NS + "2").image()
    applied(state, close("e1"))
    applied(state, c.DeleteNamespace(namespace=NS))
    assert namespace_of(state, NS + "2").image() == before


# Raft members that change their address.


def move_member(node: str = "n1", raft: str = "10.0.0.1:1", api: str = "http://a") -> c.MoveMember:
    return c.MoveMember(node=node, raft=raft, api=api)


def test_latest_member_move_wins() -> None:
    state = bootstrapped()
    assert applied(state, move_member()) == c.Applied(resource="n1", created=True)
    first = state.moved["n1"].revision
    assert applied(state, move_member(raft="10.0.0.2:1")).created
    assert state.moved["n1"].raft == "10.0.0.2:1"
    assert state.moved["n1"].revision > first
    assert ClusterState.from_image(state.image()).image() == state.image()
    assert check_invariants(state) == []
    # The invariant check also covers the revisions of moved members.
    state.next_revision = 1
    assert "n1: revision 2 was never handed out" in check_invariants(state)


def test_member_move_is_idempotent() -> None:
    state = bootstrapped()
    applied(state, move_member())
    image = state.image()
    assert applied(state, move_member()) == c.Applied(resource="n1")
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
def test_a_move_needs_a_name_an_address_and_a_url_of_bounded_length(command: c.MoveMember) -> None:
    assert refused(bootstrapped(), command).reason is Reason.INVALID


def test_two_members_cannot_move_to_one_address() -> None:
    state = bootstrapped()
    applied(state, move_member())
    assert refused(state, move_member("n2")).reason is Reason.CONFLICT


def test_member_limit_allows_moving_known_members() -> None:
    state = bootstrapped()
    for number in range(MEMBERS_MAX):
        applied(state, move_member(f"n{number}", f"h:{number}"))
    assert refused(state, move_member("more", "h:99")).reason is Reason.QUOTA_EXCEEDED
    assert applied(state, move_member("n1", "h:99")).created


# Dry runs and remembered requests.


def test_a_dry_run_of_any_kind_changes_nothing() -> None:
    state = fleet(executors=1, shards=1)
    image = state.image()
    for entry in (
        c.Bootstrap(cluster_id="x", epoch_base=1),
        create(name="more"),
        c.DeleteNamespace(namespace=NS, force=True),
        move_member(),
        close("e1"),
        once(close("e1")),
    ):
        state.check(entry)
    assert state.image() == image


def test_repeated_key_returns_stored_outcome() -> None:
    state = empty()
    first = state.apply(once(declare("a")))
    second = state.apply(once(declare("a")))
    assert first == second == c.Applied(count=1, created=True)
    assert state.check(once(declare("a"))) == first
    assert isinstance(first, c.Applied)
    # Without the key, the command runs again and finds nothing to create.
    assert state.apply(declare("a")) == c.Applied()


def test_a_refusal_is_remembered_like_any_outcome() -> None:
    state = bootstrapped()
    first = state.apply(once(declare("a")))
    applied(state, create())
    assert state.apply(once(declare("a"))) == first
    assert isinstance(first, c.Refused)


def test_an_idempotency_key_reused_for_another_request_is_refused() -> None:
    state = empty()
    state.apply(once(declare("a")))
    other = once(declare("b"), digest="other")
    assert refused(state, other).reason is Reason.IDEMPOTENCY_KEY_REUSED
    assert list(namespace_of(state).shards) == ["a"]


def test_idempotency_keys_are_bounded() -> None:
    state = empty()
    for number in range(ONCE_MAX + 1):
        state.apply(once(declare("a"), key=str(number)))
    assert len(state.image().once) == ONCE_MAX
    assert (state.remembers("0"), state.remembers("1")) == (False, True)
    # The oldest key was dropped, so another request can use it.
    assert state.apply(once(declare("b"), key="0", digest="other")) == c.Applied(
        count=1, created=True
    )


# Snapshots and self-checks.


def test_image_round_trip() -> None:
    state = fleet(executors=2, shards=3)
    state.apply(once(declare("0")))
    twin = ClusterState.from_image(state.image())
    assert twin.image() == state.image()
    # The three shards took one epoch each.
    assert twin.next_epoch == EPOCH_BASE + 3
    assert twin.apply(once(declare("0"))) == c.Applied()
    assert ClusterState.from_image(ClusterState().image()).cluster_id is None


def test_invariants_detect_stale_counters() -> None:
    state = fleet(executors=1, shards=1)
    state.next_epoch = epoch(state)
    state.next_revision = namespace_of(state).revision
    violations = check_invariants(state)
    assert len(violations) == 2
    assert all("was never handed out" in message for message in violations)
    assert check_invariants(state_module.ClusterState()) == []


def test_a_membership_change_forgets_the_members_move() -> None:
    state = ClusterState()
    state.apply(move_member("n1"))
    assert state.apply(c.ChangeMembers(node="n1")) == c.Applied(resource="n1")
    # n1's address is free again.
    assert state.apply(move_member("n2")) == c.Applied(resource="n2", created=True)


def test_a_recovery_changes_the_id_and_skips_epochs_even_if_the_clock_went_back() -> None:
    state = ClusterState()
    # A cluster that was never bootstrapped cannot be recovered.
    assert isinstance(
        state.apply(c.RecoverCluster(cluster_id="a", epoch_base=1, at_ms=1)), c.Refused
    )
    state.apply(c.Bootstrap(cluster_id="first", epoch_base=1 << 30))
    state.apply(c.RecoverCluster(cluster_id="a", epoch_base=1, at_ms=1))
    # The clock's `epoch_base` is behind the counter, so a margin of 2^26 epochs is skipped.
    # Revisions skip ahead too.
    assert (state.cluster_id, state.next_epoch) == ("first.a", (1 << 30) + (1 << 26))
    assert state.next_revision > 1 << 20
    # A second recovery replaces the id's suffix. Its `epoch_base` is ahead, and is used as it is.
    state.apply(c.RecoverCluster(cluster_id="b", epoch_base=1 << 40, at_ms=1))
    assert (state.cluster_id, state.next_epoch) == ("first.b", 1 << 40)
