"""`MoveMember` gives a node a new Raft address and API URL, which `state.moved` holds by node.

An outcome's `created` is false if the command changed nothing. `image()` is a comparable copy of
the state, as a snapshot stores it.
"""

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.state_machine import (
    MEMBERS_MAX,
    ClusterState,
)
from tests.core.builders import apply_ok, expect_refusal, state_without_namespaces
from tests.core.invariants import invariant_violations


def move_member_command(
    node: str = "n1", raft: str = "10.0.0.1:1", api: str = "http://a"
) -> commands.MoveMember:
    return commands.MoveMember(node=node, raft=raft, api=api)


def test_latest_member_move_wins() -> None:
    state = state_without_namespaces()
    assert apply_ok(state, move_member_command()) == commands.Applied(resource="n1", created=True)
    first = state.moved["n1"].revision
    assert apply_ok(state, move_member_command(raft="10.0.0.2:1")).created
    assert state.moved["n1"].raft == "10.0.0.2:1"
    assert state.moved["n1"].revision > first
    # The move also survives a snapshot.
    assert ClusterState.from_image(state.image()).image() == state.image()


def test_the_invariant_checks_detect_a_move_whose_revision_the_counter_has_not_passed() -> None:
    state = state_without_namespaces()
    apply_ok(state, move_member_command())
    revision = state.moved["n1"].revision
    state.next_revision = revision
    assert f"n1: revision {revision} was never handed out" in invariant_violations(state)


def test_member_move_is_idempotent() -> None:
    state = state_without_namespaces()
    apply_ok(state, move_member_command())
    image = state.image()
    assert apply_ok(state, move_member_command()) == commands.Applied(resource="n1")
    assert state.image() == image


@pytest.mark.parametrize(
    "command",
    [
        move_member_command(node=""),
        move_member_command(raft=""),
        move_member_command(api=""),
        # One character too many. If the limits changed, old logs would replay differently.
        move_member_command(raft="h" * 262),
        move_member_command(api="h" * 513),
    ],
)
def test_a_move_needs_a_name_an_address_and_a_url_of_bounded_length(
    command: commands.MoveMember,
) -> None:
    assert expect_refusal(state_without_namespaces(), command).reason is Reason.INVALID


def test_two_members_cannot_move_to_one_address() -> None:
    state = state_without_namespaces()
    apply_ok(state, move_member_command(node="n1", raft="10.0.0.1:1"))
    refusal = expect_refusal(state, move_member_command(node="n2", raft="10.0.0.1:1"))
    assert refusal.reason is Reason.CONFLICT


def test_member_limit_allows_moving_known_members() -> None:
    state = state_without_namespaces()
    for number in range(MEMBERS_MAX):
        apply_ok(state, move_member_command(node=f"n{number}", raft=f"h:{number}"))
    refusal = expect_refusal(state, move_member_command(node="more", raft="h:99"))
    assert refusal.reason is Reason.QUOTA_EXCEEDED
    assert apply_ok(state, move_member_command(node="n1", raft="h:99")).created


def test_adding_or_removing_a_member_forgets_its_move() -> None:
    state = ClusterState()
    state.apply(move_member_command(node="n1", raft="10.0.0.1:1"))
    # `ChangeMembers` is the command that accompanies both the addition and the removal of a node.
    assert state.apply(commands.ChangeMembers(node="n1")) == commands.Applied(resource="n1")
    # n1's address is free again.
    outcome = state.apply(move_member_command(node="n2", raft="10.0.0.1:1"))
    assert outcome == commands.Applied(resource="n2", created=True)
