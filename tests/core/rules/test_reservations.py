"""The state machine's rules for reserving shards during an announced restart.

An executor that leaves with `back_within_s` has its shards kept, without an owner, for its next
incarnation. The return window is that time, capped by the policy. The executor first announces that
it is leaving, and then its incarnation is closed with `reserve_s`, the time for which to keep the
shards. `leave_for_restart` does both, with 30 s.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn, and e1 runs on host
h1. Its incarnations are named e1-1, e1-2 and so on. An outcome's `count` is the number of shards
that the command affected. `namespace.accepts` says whether an executor can receive shards.

`duties_by_key` says whether an incarnation must "run", "prepare" or "release" each of its shards. A
shard record's `previous` is its former owner, and its `cause` the reason for its last change of
owner.
"""

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import CloseCause, ExecutorStatus, NamespaceKind, TargetKind
from coordinator.core.rules import reservations
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    assign_shards,
    duties_by_key,
    epoch_of,
    expect_refusal,
    leave_for_restart,
    namespace_of,
    owners_by_key,
    shard_record,
    start_handoff,
    state_with,
    unassigned_keys,
)

E1_KEYS = ["0", "2"]
"""Of two executors and four shards, these are e1's."""


def state_with_e1_restarting() -> ClusterState:
    """e1 has left for an announced restart, so `E1_KEYS` are reserved. e2 owns shards 1 and 3."""
    state = state_with(executors=2, shards=4, kind=NamespaceKind.OPEN)
    assert leave_for_restart(state, "e1").count == 2
    return state


def keys_reserved_for_e1(state: ClusterState) -> list[str]:
    return sorted(namespace_of(state).reserved("e1"))


# Creating reservations.


def test_announced_restart_reserves_shards() -> None:
    state = state_with_e1_restarting()
    assert keys_reserved_for_e1(state) == E1_KEYS
    assert owners_by_key(state) == {"0": None, "1": "e2", "2": None, "3": "e2"}
    assert unassigned_keys(state) == []
    assert {shard_record(state, key).state for key in E1_KEYS} == {ShardState.VACANT}
    reservation = namespace_of(state).reservations["e1"]
    assert (reservation.incarnation, reservation.window_s) == ("e1-1", 30.0)


def test_announced_restart_does_not_drain() -> None:
    state = state_with(executors=2, shards=4)
    namespace = namespace_of(state)
    apply_ok(state, cmd.announce_leaving("e1", back_within_s=10))
    record = namespace.executors["e1"]
    assert not namespace.is_draining(record)
    assert not namespace.accepts(record)
    # It keeps its shards and gets no new ones, so the API shows it as cordoned.
    assert namespace.status_of(record) == "cordoned"
    assert namespace.return_window_s(record) == 10


@pytest.mark.parametrize(
    ("status", "back_within_s", "policy_window_s", "expected_window_s"),
    [
        (ExecutorStatus.LEAVING, 10.0, 30.0, 10.0),
        (ExecutorStatus.LEAVING, 600.0, 30.0, 30.0),
        (ExecutorStatus.LEAVING, 10.0, 0.0, 0.0),
        (ExecutorStatus.LEAVING, 0.0, 30.0, 0.0),
        (ExecutorStatus.ACTIVE, 10.0, 30.0, 0.0),
    ],
)
def test_policy_caps_return_window(
    status: ExecutorStatus, back_within_s: float, policy_window_s: float, expected_window_s: float
) -> None:
    state = state_with(executors=1, shards=1, policy=Policy(return_window_s=policy_window_s))
    namespace = namespace_of(state)
    apply_ok(state, cmd.update_profile("e1", status=status, back_within_s=back_within_s))
    record = namespace.executors["e1"]
    assert namespace.return_window_s(record) == expected_window_s
    # A leaving executor without a return window is drained instead.
    should_drain = status is ExecutorStatus.LEAVING and expected_window_s == 0.0
    assert namespace.is_draining(record) is should_drain


def test_an_executor_that_leaves_without_announcing_a_return_reserves_nothing() -> None:
    state = state_with(executors=2, shards=4)
    apply_ok(state, cmd.announce_leaving("e1"))
    apply_ok(state, cmd.close_incarnation("e1", cause=CloseCause.LEFT, reserve_s=30.0))
    assert not namespace_of(state).reservations
    assert unassigned_keys(state) == E1_KEYS


@pytest.mark.parametrize(
    ("action", "cause"),
    [
        (cmd.drain("e1"), CloseCause.LEFT),
        (cmd.drain("h1", TargetKind.HOST), CloseCause.LEFT),
        (cmd.evict("e1"), CloseCause.EVICTED),
    ],
)
def test_drained_or_evicted_executor_reserves_nothing(
    action: commands.Command, cause: CloseCause
) -> None:
    state = state_with(executors=2, shards=4)
    apply_ok(state, cmd.announce_leaving("e1", back_within_s=30))
    apply_ok(state, action)
    apply_ok(state, cmd.close_incarnation("e1", cause=cause, reserve_s=30.0))
    assert not namespace_of(state).reservations
    assert unassigned_keys(state) == E1_KEYS


def test_an_executor_without_shards_reserves_nothing() -> None:
    state = state_with(executors=2, shards=1)
    apply_ok(state, cmd.join("e3"))
    assert leave_for_restart(state, "e3").count == 0
    assert not namespace_of(state).reservations


def test_handoffs_and_placements_override_reservation() -> None:
    state = state_with(executors=2, shards=6)
    start_handoff(state, "0", target="e2")
    apply_ok(state, cmd.announce_leaving("e1", back_within_s=30))
    # Of e1's shards, 0 is already moving to e2 and 2 is placed there by this command.
    leave = cmd.close_incarnation(
        "e1", cause=CloseCause.LEFT, reserve_s=30.0, new_owners=[("2", "e2")]
    )
    apply_ok(state, leave)
    assert keys_reserved_for_e1(state) == ["4"]
    assert owners_by_key(state)["0"] == owners_by_key(state)["2"] == "e2"


def test_parked_or_pinned_elsewhere_shard_is_not_reserved() -> None:
    state = state_with(executors=2, shards=6)
    apply_ok(state, cmd.park("0"))
    apply_ok(state, cmd.pin("2", "e2"))
    apply_ok(state, cmd.pin("4", "e1"))
    leave_for_restart(state, "e1")
    assert keys_reserved_for_e1(state) == ["4"]
    assert unassigned_keys(state) == ["2"]
    assert shard_record(state, "0").state is ShardState.PARKED


def test_reservations_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reservations, "RESERVATIONS_MAX", 1)
    state = state_with_e1_restarting()
    leave_for_restart(state, "e2")
    assert list(namespace_of(state).reservations) == ["e1"]
    assert unassigned_keys(state) == ["1", "3"]


# The executor returns.


def test_return_grants_shards_under_new_epochs() -> None:
    state = state_with_e1_restarting()
    before = epoch_of(state, "0")
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert duties_by_key(state, "e1", incarnation="e1-2") == dict.fromkeys(E1_KEYS, "run")
    assert epoch_of(state, "0") > before
    assert shard_record(state, "0").cause is Cause.RESTART
    assert shard_record(state, "0").previous is None
    assert not namespace_of(state).reservations


def test_old_incarnation_cannot_return() -> None:
    state = state_with_e1_restarting()
    assert expect_refusal(state, cmd.join("e1", incarnation="e1-1")).cause == CloseCause.LEFT
    assert keys_reserved_for_e1(state) == E1_KEYS


def test_cordon_does_not_block_return() -> None:
    state = state_with_e1_restarting()
    apply_ok(state, cmd.cordon("h1", TargetKind.HOST))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert duties_by_key(state, "e1", incarnation="e1-2") == dict.fromkeys(E1_KEYS, "run")


def test_return_on_drained_host_gets_nothing() -> None:
    state = state_with_e1_restarting()
    apply_ok(state, cmd.drain("h9", TargetKind.HOST))
    apply_ok(state, cmd.join("e1", incarnation="e1-2", host="h9"))
    assert duties_by_key(state, "e1", incarnation="e1-2") == {}
    assert unassigned_keys(state) == E1_KEYS
    assert not namespace_of(state).reservations


# Reservations that expire or are cancelled.


def test_the_shards_of_an_expired_reservation_can_be_assigned_to_others() -> None:
    state = state_with_e1_restarting()
    assert apply_ok(state, cmd.end_reservation("e1")).count == 2
    assert unassigned_keys(state) == E1_KEYS
    assert shard_record(state, "0").previous == "e1"
    assign_shards(state, ("0", "e2"))
    assert shard_record(state, "0").executor == "e2"


def test_expiry_checks_incarnation() -> None:
    state = state_with_e1_restarting()
    for command in (cmd.end_reservation("e1", incarnation="e1-0"), cmd.end_reservation("e2")):
        assert expect_refusal(state, command).reason is Reason.CONFLICT
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert expect_refusal(state, cmd.end_reservation("e1")).reason is Reason.CONFLICT


def test_placement_skips_reserved_shard() -> None:
    state = state_with_e1_restarting()
    assert assign_shards(state, ("0", "e2")).count == 0
    assert keys_reserved_for_e1(state) == E1_KEYS


@pytest.mark.parametrize(
    "action",
    [cmd.drain("e1"), cmd.drain("h1", TargetKind.HOST), cmd.evict("e1")],
    ids=["drain", "host drain", "evict"],
)
def test_executor_action_cancels_reservation(action: commands.Command) -> None:
    state = state_with_e1_restarting()
    leave_for_restart(state, "e2")
    apply_ok(state, action)
    assert list(namespace_of(state).reservations) == ["e2"]
    assert unassigned_keys(state) == E1_KEYS


def test_drain_during_restart_applies_after_return() -> None:
    state = state_with_e1_restarting()
    apply_ok(state, cmd.drain("e1"))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert not namespace_of(state).accepts(namespace_of(state).executors["e1"])
    apply_ok(state, cmd.undrain("e1"))
    assert namespace_of(state).accepts(namespace_of(state).executors["e1"])


def test_a_name_with_neither_an_executor_nor_a_reservation_cannot_be_drained() -> None:
    state = state_with_e1_restarting()
    assert expect_refusal(state, cmd.drain("e7")).reason is Reason.EXECUTOR_NOT_FOUND


def test_shard_action_unreserves_only_that_shard() -> None:
    state = state_with_e1_restarting()
    apply_ok(state, cmd.move_shard("0", target="e2"))
    assert (shard_record(state, "0").executor, shard_record(state, "0").previous) == ("e2", "e1")
    assert keys_reserved_for_e1(state) == ["2"]
    apply_ok(state, cmd.pin("2", "e2"))
    assert keys_reserved_for_e1(state) == []
    assert unassigned_keys(state) == ["2"]


def test_park_and_retire_unreserve_shard() -> None:
    state = state_with_e1_restarting()
    apply_ok(state, cmd.park("0"))
    apply_ok(state, cmd.unpark("0"))
    apply_ok(state, cmd.retire("2"))
    assert keys_reserved_for_e1(state) == []
    assert unassigned_keys(state) == ["0"]


def test_pin_to_restarting_executor_keeps_reservation() -> None:
    state = state_with_e1_restarting()
    apply_ok(state, cmd.pin("0", "e1"))
    assert keys_reserved_for_e1(state) == E1_KEYS
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert shard_record(state, "0").executor == "e1"


def test_stale_eviction_keeps_reservation() -> None:
    state = state_with_e1_restarting()
    namespace = namespace_of(state)
    assert expect_refusal(state, cmd.evict("e1", incarnation="e1-0")).reason is Reason.CONFLICT
    assert "e1" in namespace.reservations
    apply_ok(state, cmd.evict("e1", incarnation=namespace.reservations["e1"].incarnation))
    assert not namespace.reservations
