"""The optimized code that copies shard records preserves every field; keys must be UTF-8.

A `Shard` keeps its rarely set fields in a nested `Marks` record, but they are read and replaced
like its own. `values_of` flattens both into a snapshot row. `Transaction.grant` gives a shard to an
executor, and `Transaction.free` leaves it without an owner.
"""

from dataclasses import replace

from coordinator.core.model.shard import (
    SHARD_FIELDS,
    Cause,
    Marks,
    Shard,
    ShardState,
    Strike,
    StrikeKind,
    key_error,
    values_of,
)
from coordinator.core.state.transaction import Transaction
from tests.core.builders import namespace_of, state_with

LASTING_MARKS = Marks(
    note="n",
    pin="e2",
    pin_note="p",
    pin_until_ms=7,
    strikes=(Strike(kind=StrikeKind.CRASH, executor="e1", at_ms=1),),
)
"""The fields that survive a handoff."""
SAMPLE = Shard(
    key="0",
    state=ShardState.RELEASING,
    executor="e1",
    epoch=5,
    cause=Cause.CLAIM,
    previous="e3",
    since_ms=6,
    claimed_epoch=4,
    marks=replace(LASTING_MARKS, target="e2", is_warm=True, overdue=True, next_cause=Cause.DRAIN),
)


def test_sample_has_no_default_values() -> None:
    """Otherwise the tests below could not notice that a copy resets a field to its default."""
    plain = Shard(key="")
    for name in Shard.__struct_fields__:
        assert getattr(SAMPLE, name) != getattr(plain, name), name


def test_values_and_replace_keep_every_field() -> None:
    assert dict(zip(SHARD_FIELDS, values_of(SAMPLE), strict=True)) == {
        name: getattr(SAMPLE, name) for name in SHARD_FIELDS
    }
    assert SAMPLE.replace() == SAMPLE


def test_replace_applies_mark_fields_to_the_given_marks() -> None:
    changed = SAMPLE.replace(marks=LASTING_MARKS, note="other", epoch=8)
    assert (changed.epoch, changed.marks) == (8, replace(LASTING_MARKS, note="other"))


def new_transaction(next_epoch: int = 1) -> Transaction:
    return Transaction(namespace_of(state_with(executors=3, shards=1)), next_epoch=next_epoch)


def test_free_clears_the_owner_and_the_handoff_and_keeps_the_other_fields() -> None:
    txn = new_transaction()
    txn.free(SAMPLE, Cause.DRAIN)
    expected = SAMPLE.replace(
        state=ShardState.VACANT,
        executor=None,
        previous="e1",
        cause=Cause.DRAIN,
        marks=LASTING_MARKS,
    )
    assert txn.shards == {"0": expected}


def test_grant_sets_a_new_owner_and_epoch_and_keeps_the_other_fields() -> None:
    txn = new_transaction(next_epoch=100)
    txn.grant(SAMPLE, "e2", Cause.DRAIN, at_ms=9)
    expected = SAMPLE.replace(
        state=ShardState.OWNED,
        executor="e2",
        previous="e1",
        cause=Cause.DRAIN,
        marks=LASTING_MARKS,
        epoch=100,
        since_ms=9,
        claimed_epoch=0,
    )
    assert txn.shards == {"0": expected}


def test_key_must_be_encodable_as_utf8() -> None:
    assert key_error("zürich") == ""
    assert key_error("\ud800") == "is not UTF-8"
