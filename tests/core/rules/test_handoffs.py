"""The state machine's rules for assigning shards and handing them off.

With `WARMUP_POLICY`, the target first prepares (warms up) the shard. Then the owner releases it and
the target runs it. An executor acknowledges each of these steps, or a failed start, with the
shard's key and epoch. A release that misses its deadline is marked overdue, and is finished without
the owner once the shard's lease has expired.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn. An outcome's `count`
is the number of shards that the command affected. A shard's `cause` is the reason for its last
move, and `next_cause` that of the handoff in progress. `image()` is a comparable copy of the state.

`duties_by_key` says whether an executor is told to "run", "prepare" or "release" each shard. A
`Claim` here is just the key and epoch by which a command names a shard.
"""

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import Claim, HandoffStart, NamespaceKind
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    WARMUP_POLICY,
    abort_handoff,
    acknowledge_release,
    apply_ok,
    assign_shards,
    duties_by_key,
    epoch_of,
    executor_status,
    expect_refusal,
    finish_overdue_release,
    mark_release_overdue,
    namespace_of,
    owners_by_key,
    shard_record,
    start_handoff,
    state_with,
    unassigned_keys,
)
from tests.core.command_builders import AT_MS, DEFAULT_POLICY, NS


def state_in_handoff(*, warmup: bool = False) -> ClusterState:
    """A handoff of the only shard, 0, from e1 to e2 has begun. e3 is not involved."""
    state = state_with(executors=3, shards=1, policy=WARMUP_POLICY if warmup else DEFAULT_POLICY)
    assert owners_by_key(state) == {"0": "e1"}
    assert start_handoff(state, "0", target="e2").count == 1
    return state


# Assignment.


def test_assignment_issues_increasing_epochs() -> None:
    state = state_with(executors=2, shards=3, are_placed=False)
    outcome = assign_shards(state, ("0", "e1"), ("1", "e2"), ("2", "e1"))
    assert outcome.count == 3
    assert owners_by_key(state) == {"0": "e1", "1": "e2", "2": "e1"}
    assert epoch_of(state, "0") < epoch_of(state, "1") < epoch_of(state, "2")


def test_stale_placement_is_skipped() -> None:
    state = state_with(executors=3, shards=3, are_placed=False)
    assign_shards(state, ("0", "e1"))
    apply_ok(state, cmd.cordon("e2"))
    before = epoch_of(state, "0")
    outcome = assign_shards(
        state,
        ("0", "e3"),  # the shard has an owner
        ("9", "e1"),  # the shard does not exist
        ("1", "e2"),  # the executor is cordoned
        ("2", "e1"),  # the only valid placement
        ("2", "e1"),  # a repeat
    )
    assert outcome.count == 1
    assert owners_by_key(state) == {"0": "e1", "1": None, "2": "e1"}
    assert epoch_of(state, "0") == before


def test_an_assignment_without_effect_does_not_raise_the_revision() -> None:
    state = state_with(executors=1, shards=1)
    revision = namespace_of(state).revision
    assert assign_shards(state, ("0", "e1")).count == 0
    assert namespace_of(state).revision == revision


# The ordinary handoff.


def test_without_warm_up_the_owner_is_asked_to_stop_and_the_target_waits() -> None:
    state = state_in_handoff()
    assert duties_by_key(state, "e1") == {"0": "release"}
    assert duties_by_key(state, "e2") == {}


def test_with_warm_up_the_owner_keeps_running_until_the_target_is_ready() -> None:
    state = state_in_handoff(warmup=True)
    assert duties_by_key(state, "e1") == {"0": "run"}
    assert duties_by_key(state, "e2") == {"0": "prepare"}
    assert apply_ok(state, cmd.acknowledge("e2", prepared=[("0", epoch_of(state, "0"))])).count == 1
    assert duties_by_key(state, "e1") == {"0": "release"}
    assert duties_by_key(state, "e2") == {"0": "prepare"}
    acknowledge_release(state, "0")
    assert (duties_by_key(state, "e1"), duties_by_key(state, "e2")) == ({}, {"0": "run"})


def test_the_acknowledged_stop_gives_the_shard_to_the_target_under_a_new_epoch() -> None:
    state = state_in_handoff()
    before = epoch_of(state, "0")
    assert acknowledge_release(state, "0").count == 1
    after = shard_record(state, "0")
    assert (after.state, after.executor, after.target) == (ShardState.OWNED, "e2", None)
    assert (after.cause, after.next_cause, after.previous) == (Cause.BALANCE, None, "e1")
    assert after.epoch > before


def test_a_move_begins_only_for_the_epoch_it_was_planned_for() -> None:
    state = state_with(executors=2, shards=1)
    stale = HandoffStart(key="0", epoch=epoch_of(state, "0") - 1, target="e2", cause=Cause.BALANCE)
    unknown = HandoffStart(key="9", epoch=1, target="e2", cause=Cause.BALANCE)
    outcome = apply_ok(state, commands.StartHandoffs(namespace=NS, moves=(stale, unknown)))
    assert outcome.count == 0
    assert shard_record(state, "0").state is ShardState.OWNED


@pytest.mark.parametrize("action", [cmd.cordon("e2"), cmd.drain("e2"), cmd.evict("e2")])
def test_move_to_ineligible_executor_is_skipped(action: commands.Command) -> None:
    state = state_with(executors=2, shards=1)
    apply_ok(state, action)
    assert start_handoff(state, "0", target="e2").count == 0
    assert start_handoff(state, "0", target="e1").count == 0  # e1 is the owner already


def test_pin_blocks_only_balancing_moves_away() -> None:
    state = state_with(executors=3, shards=1)
    apply_ok(state, cmd.pin("0", "e1"))
    assert start_handoff(state, "0", target="e2", cause=Cause.BALANCE).count == 0
    assert start_handoff(state, "0", target="e2", cause=Cause.DRAIN).count == 1
    acknowledge_release(state, "0")
    assert start_handoff(state, "0", target="e1", cause=Cause.BALANCE).count == 1


def test_the_owner_keeps_the_shard_if_the_target_is_cordoned_during_warmup() -> None:
    state = state_in_handoff(warmup=True)
    before = epoch_of(state, "0")
    apply_ok(state, cmd.cordon("e2"))
    apply_ok(state, cmd.acknowledge("e2", prepared=[("0", before)]))
    assert duties_by_key(state, "e1") == {"0": "run"}
    assert epoch_of(state, "0") == before


def test_target_cordoned_during_release_leaves_the_shard_unassigned() -> None:
    state = state_in_handoff()
    apply_ok(state, cmd.cordon("e2"))
    acknowledge_release(state, "0")
    assert unassigned_keys(state) == ["0"]
    assert shard_record(state, "0").previous == "e1"


def test_policy_change_does_not_affect_open_handoff() -> None:
    warm, cold = state_in_handoff(warmup=True), state_in_handoff()
    apply_ok(warm, cmd.acknowledge("e2", prepared=[("0", epoch_of(warm, "0"))]))
    for state, policy in ((warm, DEFAULT_POLICY), (cold, WARMUP_POLICY)):
        before = duties_by_key(state, "e1"), duties_by_key(state, "e2")
        apply_ok(state, cmd.set_policy(policy))
        assert (duties_by_key(state, "e1"), duties_by_key(state, "e2")) == before
    assert duties_by_key(warm, "e2") == {"0": "prepare"}


def test_a_park_takes_a_shard_from_a_target_that_has_warmed_it_up() -> None:
    state = state_in_handoff(warmup=True)
    apply_ok(state, cmd.acknowledge("e2", prepared=[("0", epoch_of(state, "0"))]))
    apply_ok(state, cmd.park("0"))
    assert duties_by_key(state, "e2") == {}


# Ignored acknowledgements.


def test_an_acknowledgement_repeated_or_late_changes_nothing() -> None:
    state = state_in_handoff()
    old = epoch_of(state, "0")
    acknowledge_release(state, "0")
    image = namespace_of(state).image()
    assert apply_ok(state, cmd.acknowledge("e1", released=[("0", old)])).count == 0
    assert apply_ok(state, cmd.acknowledge("e2", prepared=[("0", old)])).count == 0
    assert apply_ok(state, cmd.acknowledge("e1", failed=[("0", old)])).count == 0
    assert namespace_of(state).image() == image


def test_only_owner_can_release() -> None:
    state = state_in_handoff()
    shard_0 = [("0", epoch_of(state, "0"))]
    assert apply_ok(state, cmd.acknowledge("e2", released=shard_0)).count == 0
    from_bystander = cmd.acknowledge("e3", released=shard_0, prepared=shard_0, failed=shard_0)
    assert apply_ok(state, from_bystander).count == 0
    assert shard_record(state, "0").executor == "e1"


def test_unrequested_release_is_ignored() -> None:
    state = state_with(executors=1, shards=1)
    assert apply_ok(state, cmd.acknowledge("e1", released=[("0", epoch_of(state, "0"))])).count == 0
    state = state_in_handoff(warmup=True)
    assert apply_ok(state, cmd.acknowledge("e1", released=[("0", epoch_of(state, "0"))])).count == 0
    assert shard_record(state, "0").state is ShardState.PREPARING


def test_only_the_targets_first_acknowledgement_of_a_warm_up_counts() -> None:
    state = state_in_handoff(warmup=True)
    shard_0 = ("0", epoch_of(state, "0"))
    assert apply_ok(state, cmd.acknowledge("e3", prepared=[shard_0])).count == 0
    assert apply_ok(state, cmd.acknowledge("e2", prepared=[shard_0, shard_0])).count == 1
    assert shard_record(state, "0").state is ShardState.RELEASING


def test_acknowledgement_for_deleted_shard_is_ignored() -> None:
    state = state_with(executors=1, shards=0)
    missing = [("9", 1)]
    command = cmd.acknowledge("e1", released=missing, prepared=missing, failed=missing)
    assert apply_ok(state, command).count == 0


# Failures.


def test_a_failed_start_unassigns_the_shard_and_records_the_executor() -> None:
    state = state_with(executors=2, shards=1)
    assert apply_ok(state, cmd.acknowledge("e1", failed=[("0", epoch_of(state, "0"))])).count == 1
    after = shard_record(state, "0")
    assert (after.state, after.cause, after.previous) == (ShardState.VACANT, Cause.FAILED, "e1")


def test_failed_warmup_keeps_owner() -> None:
    state = state_in_handoff(warmup=True)
    before = epoch_of(state, "0")
    assert apply_ok(state, cmd.acknowledge("e2", failed=[("0", before)])).count == 1
    assert duties_by_key(state, "e1") == {"0": "run"}
    assert epoch_of(state, "0") == before


@pytest.mark.parametrize("warmup", [True, False])
def test_owner_start_failure_completes_handoff(*, warmup: bool) -> None:
    state = state_in_handoff(warmup=warmup)
    assert apply_ok(state, cmd.acknowledge("e1", failed=[("0", epoch_of(state, "0"))])).count == 1
    assert owners_by_key(state) == {"0": "e2"}


def test_a_failed_start_is_ignored_if_the_target_has_not_been_given_the_shard_yet() -> None:
    state = state_in_handoff()
    assert apply_ok(state, cmd.acknowledge("e2", failed=[("0", epoch_of(state, "0"))])).count == 0
    assert shard_record(state, "0").state is ShardState.RELEASING


# Handoffs that end without an acknowledgement.


def test_an_aborted_warm_up_keeps_the_epoch_and_an_aborted_stop_gets_a_new_one() -> None:
    state = state_in_handoff(warmup=True)
    before = epoch_of(state, "0")
    assert abort_handoff(state, "0").count == 1
    assert (duties_by_key(state, "e1"), epoch_of(state, "0")) == ({"0": "run"}, before)
    state = state_in_handoff()
    before = epoch_of(state, "0")
    assert abort_handoff(state, "0").count == 1
    assert duties_by_key(state, "e1") == {"0": "run"}
    assert epoch_of(state, "0") > before
    # The shard did not move, so it keeps the cause of its first placement.
    assert shard_record(state, "0").cause is Cause.PLACED


def test_abort_checks_epoch() -> None:
    state = state_in_handoff()
    stale, unknown = Claim("0", epoch_of(state, "0") - 1), Claim("9", epoch=1)
    abort = commands.AbortHandoffs(namespace=NS, claims=(stale, unknown), at_ms=AT_MS)
    assert apply_ok(state, abort).count == 0
    # A completed handoff cannot be aborted either.
    acknowledge_release(state, "0")
    assert abort_handoff(state, "0").count == 0


def test_release_for_park_cannot_be_aborted() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.park("0"))
    assert abort_handoff(state, "0").count == 0
    assert shard_record(state, "0").state is ShardState.RELEASING


def test_a_hung_stop_ends_only_after_it_was_marked_overdue() -> None:
    state = state_in_handoff()
    assert finish_overdue_release(state, "0").count == 0
    assert mark_release_overdue(state, "0").count == 1
    assert namespace_of(state).overdue_of("e1") == ["0"]
    assert mark_release_overdue(state, "0").count == 0
    assert finish_overdue_release(state, "0").count == 1
    assert owners_by_key(state) == {"0": "e2"}
    assert not shard_record(state, "0").overdue


def test_warmup_cannot_become_overdue() -> None:
    state = state_in_handoff(warmup=True)
    assert mark_release_overdue(state, "0").count == 0


def test_an_overdue_stop_can_still_be_acknowledged_or_aborted() -> None:
    state = state_in_handoff()
    mark_release_overdue(state, "0")
    assert acknowledge_release(state, "0").count == 1
    assert owners_by_key(state) == {"0": "e2"}
    state = state_in_handoff()
    mark_release_overdue(state, "0")
    assert abort_handoff(state, "0").count == 1
    assert (owners_by_key(state), shard_record(state, "0").overdue) == ({"0": "e1"}, False)


def test_a_hung_stop_that_is_parked_meanwhile_stays_overdue_and_ends_parked() -> None:
    state = state_in_handoff()
    mark_release_overdue(state, "0")
    apply_ok(state, cmd.park("0"))
    assert shard_record(state, "0").overdue
    assert finish_overdue_release(state, "0").count == 1
    assert shard_record(state, "0").state is ShardState.PARKED


# Operator actions during a handoff.


@pytest.mark.parametrize("warmup", [True, False])
def test_park_cancels_handoff(*, warmup: bool) -> None:
    state = state_in_handoff(warmup=warmup)
    apply_ok(state, cmd.park("0"))
    assert (duties_by_key(state, "e1"), duties_by_key(state, "e2")) == ({"0": "release"}, {})
    acknowledge_release(state, "0")
    assert shard_record(state, "0").state is ShardState.PARKED
    assert shard_record(state, "0").executor is None


def test_a_shard_unparked_during_its_release_still_stops_and_becomes_unassigned() -> None:
    state = state_in_handoff()
    apply_ok(state, cmd.park("0"))
    assert apply_ok(state, cmd.unpark("0")).count == 1
    assert duties_by_key(state, "e1") == {"0": "release"}
    acknowledge_release(state, "0")
    assert unassigned_keys(state) == ["0"]


def test_a_handoff_to_a_drained_target_leaves_the_shard_unassigned_and_the_target_drained() -> None:
    state = state_in_handoff()
    apply_ok(state, cmd.drain("e2"))
    assert executor_status(state, "e2") == "draining"
    acknowledge_release(state, "0")
    assert unassigned_keys(state) == ["0"]
    assert executor_status(state, "e2") == "drained"


# An operator's move.


def test_an_operator_move_uses_a_handoff_only_for_an_owned_shard() -> None:
    state = state_with(executors=2, shards=2, are_placed=False)
    apply_ok(state, cmd.move_shard("0", target="e1"))
    assert (owners_by_key(state)["0"], shard_record(state, "0").cause) == ("e1", Cause.OPERATOR)
    apply_ok(state, cmd.move_shard("0", target="e2"))
    assert shard_record(state, "0").state == ShardState.RELEASING
    assert shard_record(state, "0").target == "e2"


def test_move_to_owner_or_target_changes_nothing() -> None:
    state = state_in_handoff()
    namespace = namespace_of(state)
    image = namespace.image()
    apply_ok(state, cmd.move_shard("0", target="e2"))
    assert namespace.image() == image
    acknowledge_release(state, "0")
    image = namespace.image()
    apply_ok(state, cmd.move_shard("0", target="e2"))
    assert namespace.image() == image


def test_a_move_of_an_unknown_shard_or_to_an_unknown_executor_is_refused() -> None:
    state = state_in_handoff()
    assert expect_refusal(state, cmd.move_shard("9", target="e1")).reason is Reason.SHARD_NOT_FOUND
    refusal = expect_refusal(state, cmd.move_shard("0", target="e9"))
    assert refusal.reason is Reason.EXECUTOR_NOT_FOUND


def test_a_move_is_refused_during_a_handoff_and_against_a_pin_cordon_or_park() -> None:
    state = state_in_handoff()
    assert "being moved" in expect_refusal(state, cmd.move_shard("0", target="e3")).detail
    assert "being moved" in expect_refusal(state, cmd.move_shard("0", target="e1")).detail
    acknowledge_release(state, "0")
    apply_ok(state, cmd.pin("0", "e2"))
    assert "pinned to 'e2'" in expect_refusal(state, cmd.move_shard("0", target="e1")).detail
    apply_ok(state, cmd.cordon("e3"))
    assert "closed to new ones" in expect_refusal(state, cmd.move_shard("0", target="e3")).detail
    apply_ok(state, cmd.park("0"))
    assert expect_refusal(state, cmd.move_shard("0", target="e1")).reason is Reason.SHARD_PARKED


def test_a_shard_being_retired_cannot_be_moved() -> None:
    state = state_with(executors=2, shards=2, kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.retire("0"))
    refusal = expect_refusal(state, cmd.move_shard("0", target="e2"))
    # Parked and retired shards are refused for the same reason. Only the text differs.
    assert (refusal.reason, refusal.detail) == (Reason.SHARD_PARKED, "shard '0' is retired")
