"""The state machine's rules that declare (create), retire, park and pin shards.

A namespace here is fixed if it is built with shards, unless `kind` says otherwise. `state_with`
gives the shards "0", "1", … to the executors e1, e2, … in turn. An outcome's `count` is the number
of shards that the command affected. An unchanged revision shows that a command had no effect.

`duties_by_key` says whether an executor must "run" or "release" (stop) each of its shards.
`close_incarnation` removes an executor, and gives its shards to the `new_owners`, if any.
"""

from coordinator.core.commands import Reason
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause, Fate, ShardState
from coordinator.core.model.types import NamespaceKind
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    duties_by_key,
    epoch_of,
    expect_refusal,
    namespace_of,
    owners_by_key,
    shard_record,
    start_handoff,
    state_with,
    state_without_executors,
    unassigned_keys,
)

OPEN = NamespaceKind.OPEN


# Declaring.


def test_declare_is_idempotent() -> None:
    state = state_without_executors()
    outcome = apply_ok(state, cmd.declare_shards("a", "b", "a"))
    assert (outcome.count, outcome.created) == (2, True)
    revision = namespace_of(state).revision
    assert apply_ok(state, cmd.declare_shards("b", "a")).count == 0
    assert namespace_of(state).revision == revision
    assert unassigned_keys(state) == ["a", "b"]


def test_fixed_namespace_refuses_new_keys() -> None:
    state = state_without_executors(shards=2)
    assert apply_ok(state, cmd.declare_shards("0", "1")).count == 0
    assert expect_refusal(state, cmd.declare_shards("0", "2")).reason is Reason.SHARD_NOT_FOUND


def test_declaring_beyond_max_shards_declares_nothing() -> None:
    state = state_without_executors(policy=Policy(max_shards=2))
    assert expect_refusal(state, cmd.declare_shards("a", "b", "c")).reason is Reason.QUOTA_EXCEEDED
    apply_ok(state, cmd.declare_shards("a", "b"))
    assert "room for 0" in expect_refusal(state, cmd.declare_shards("c")).detail
    # With a limit below the number of shards, the reported room is not negative.
    apply_ok(state, cmd.set_policy(Policy(max_shards=1)))
    assert "room for 0" in expect_refusal(state, cmd.declare_shards("c")).detail


# Retiring.


def test_unowned_shard_is_retired_at_once_and_can_be_recreated() -> None:
    state = state_without_executors()
    apply_ok(state, cmd.declare_shards("a"))
    apply_ok(state, cmd.retire("a"))
    assert expect_refusal(state, cmd.retire("a")).reason is Reason.SHARD_NOT_FOUND
    assert apply_ok(state, cmd.declare_shards("a")).created


def test_owned_shard_is_retired_after_release() -> None:
    state = state_with(executors=1, shards=1, kind=OPEN)
    first = epoch_of(state, "0")
    apply_ok(state, cmd.retire("0"))
    assert duties_by_key(state, "e1") == {"0": "release"}
    apply_ok(state, cmd.retire("0"))
    acknowledge_release(state, "0")
    assert namespace_of(state).shards == {}
    # A shard that is created again under the same key gets a higher epoch.
    apply_ok(state, cmd.declare_shards("0"))
    assign_shards(state, ("0", "e1"))
    assert epoch_of(state, "0") > first


def test_a_parked_shard_can_be_retired_before_and_after_its_owner_stopped() -> None:
    state = state_with(executors=1, shards=2, kind=OPEN)
    apply_ok(state, cmd.park("0"))
    acknowledge_release(state, "0")
    apply_ok(state, cmd.retire("0"))
    apply_ok(state, cmd.park("1"))
    apply_ok(state, cmd.retire("1"))
    # While it is being retired, the shard can be neither parked nor unparked.
    assert expect_refusal(state, cmd.park("1")).reason is Reason.CONFLICT
    assert apply_ok(state, cmd.unpark("1")).count == 0
    acknowledge_release(state, "1")
    assert namespace_of(state).shards == {}


def test_owner_loss_completes_retirement() -> None:
    state = state_with(executors=2, shards=2, kind=OPEN)
    apply_ok(state, cmd.retire("0"))
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert owners_by_key(state) == {"1": "e2"}


def test_shards_of_a_fixed_namespace_cannot_be_retired() -> None:
    state = state_with(executors=1, shards=1)
    assert expect_refusal(state, cmd.retire("0")).reason is Reason.CONFLICT


# Parking.


def test_park_stops_and_unassigns_shard() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.park("0", note="poison"))
    assert duties_by_key(state, "e1") == {"0": "release"}
    acknowledge_release(state, "0")
    after = shard_record(state, "0")
    # `fate` is set from the moment of the park, and `state` follows once the owner has stopped.
    assert (after.state, after.fate, after.note) == (ShardState.PARKED, Fate.PARKED, "poison")
    assert assign_shards(state, ("0", "e1")).count == 0


def test_an_unassigned_shard_is_parked_at_once() -> None:
    state = state_without_executors(shards=1)
    apply_ok(state, cmd.park("0"))
    assert shard_record(state, "0").state == ShardState.PARKED
    assert shard_record(state, "0").cause == Cause.OPERATOR


def test_park_keeps_previous_owner() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.close_incarnation("e1"))
    apply_ok(state, cmd.park("0"))
    assert shard_record(state, "0").previous == "e1"


def test_second_park_keeps_first_reason() -> None:
    state = state_without_executors(shards=1)
    apply_ok(state, cmd.park("0", note="first"))
    apply_ok(state, cmd.park("0", note="second"))
    assert shard_record(state, "0").note == "first"


def test_unpark_frees_only_parked_shards() -> None:
    state = state_without_executors(shards=2)
    apply_ok(state, cmd.park("0"))
    assert apply_ok(state, cmd.unpark("0")).count == 1
    assert shard_record(state, "0").state == ShardState.VACANT
    assert shard_record(state, "0").note == ""
    assert apply_ok(state, cmd.unpark("1")).count == 0


def test_unknown_shard_is_refused() -> None:
    state = state_with(executors=1, shards=1, kind=OPEN)
    actions = (cmd.retire("9"), cmd.park("9"), cmd.unpark("9"), cmd.pin("9", "e1"), cmd.unpin("9"))
    for action in actions:
        assert expect_refusal(state, action).reason is Reason.SHARD_NOT_FOUND


# Pinning.


def test_pin_does_not_move_shard() -> None:
    state = state_with(executors=2, shards=1)
    namespace = namespace_of(state)
    apply_ok(state, cmd.pin("0", "e2", note="cache"))
    assert (shard_record(state, "0").pin, shard_record(state, "0").pin_note) == ("e2", "cache")
    assert owners_by_key(state) == {"0": "e1"}
    assert list(namespace.pinned) == ["0"]
    revision = namespace.revision
    apply_ok(state, cmd.pin("0", "e2", note="cache"))
    assert namespace.revision == revision


def test_pin_requires_known_executor() -> None:
    state = state_with(executors=1, shards=1)
    assert expect_refusal(state, cmd.pin("0", "e9")).reason is Reason.EXECUTOR_NOT_FOUND


def test_unpin_is_idempotent() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.pin("0", "e1"))
    apply_ok(state, cmd.unpin("0"))
    assert (shard_record(state, "0").pin, shard_record(state, "0").pin_note) == (None, "")
    revision = namespace_of(state).revision
    apply_ok(state, cmd.unpin("0"))
    assert namespace_of(state).revision == revision


def test_the_reasons_of_a_park_and_of_a_pin_do_not_mix() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.park("0", note="poison"))
    apply_ok(state, cmd.pin("0", "e1", note="cache"))
    apply_ok(state, cmd.unpin("0"))
    assert shard_record(state, "0").note == "poison"
    apply_ok(state, cmd.pin("0", "e1", note="cache"))
    apply_ok(state, cmd.unpark("0"))
    assert shard_record(state, "0").pin_note == "cache"


def test_a_pin_outlives_moves_and_the_loss_of_its_executor() -> None:
    state = state_with(executors=2, shards=1)
    apply_ok(state, cmd.pin("0", "e1"))
    assert start_handoff(state, "0", target="e2", cause=Cause.OPERATOR).count == 1
    acknowledge_release(state, "0")
    apply_ok(state, cmd.close_incarnation("e1"))
    assert (owners_by_key(state), shard_record(state, "0").pin) == ({"0": "e2"}, "e1")
