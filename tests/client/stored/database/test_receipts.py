"""What a `SqlStore` concludes from the row that it finds after a write that was not counted."""

import types

import pytest

from shard_coordinator.fencing import Token
from shard_coordinator.stored.database.receipts import Receipt, Verdict, judge, next_write
from shard_coordinator.stored.database.table import Found, Row
from shard_coordinator.stored.entries import DELETION

SEEN, NEXT, EDITED = Row(3, 1), Row(4, 5), Row(4, 0)


def write_of(receipt, snapshot):
    run = types.SimpleNamespace(shard=Token("n", "0", 5))
    entry = types.SimpleNamespace(run=run, key="k", receipt=receipt, saved=b"default", is_own=True)
    return next_write(entry, snapshot)


@pytest.mark.parametrize(
    ("snapshot", "found", "knows", "expected"),
    [
        (b"new", Found(5, NEXT, b"new"), "doubt", "WRITTEN"),
        (b"new", Found(6, NEXT, b"new"), "some written", "WRITTEN"),
        (b"new", Found(5, NEXT, b"new"), "", "CONFLICT"),  # another shard made the same change
        (b"new", Found(5, NEXT, b"old"), "doubt", "EARLIER_WRITE"),
        (b"new", Found(5, NEXT, b"other"), "some written", "CONFLICT"),
        (b"new", Found(5, EDITED, b"new"), "doubt", "CONFLICT"),
        (b"new", Found(5, None, None), "doubt", "CONFLICT"),
        (b"new", Found(6, SEEN, b"old"), "doubt", "FENCED_OUT"),
        (b"new", Found(5, SEEN, b"old"), "doubt", "BLOCKED"),
        (b"new", Found(4, SEEN, None), "", "FENCE_TOO_LOW"),
        (b"new", Found(5, Row(2, 5), b"old"), "", "ROW_BEHIND"),
        (b"new", Found(6, Row(2, 5), b"old"), "", "FENCED_OUT"),
        (b"new", Found(5, Row(1, 7), b"old"), "", "CONFLICT"),  # another shard created it again
        (DELETION, Found(5, None, None), "", "WRITTEN"),
        (DELETION, Found(6, None, None), "", "FENCED_OUT"),  # the new owner may have it in memory
        (DELETION, Found(5, NEXT, b"old"), "doubt", "EARLIER_WRITE"),
        (DELETION, Found(5, SEEN, b"old"), "", "BLOCKED"),
    ],
)
def test_verdicts(snapshot, found, knows, expected):
    receipt = Receipt(SEEN, epoch=5, is_in_doubt=knows == "doubt")
    write = write_of(receipt, snapshot)
    assert judge(write, found, receipt, any_written=knows == "some written") is Verdict[expected]


@pytest.mark.parametrize(
    ("seen", "is_in_doubt", "expected"),
    [
        (None, True, (b"default", Row(1, 5))),
        (None, False, (DELETION, None)),
        (SEEN, True, (DELETION, None)),
    ],
)
def test_a_deletion_first_completes_an_insert_whose_outcome_is_unknown(seen, is_in_doubt, expected):
    write = write_of(Receipt(seen, 5, is_in_doubt), DELETION)
    assert (write.text, write.new) == expected


def test_a_row_that_was_inserted_by_hand_with_version_0_is_not_taken_for_a_missing_one():
    assert write_of(Receipt(Row(0, 0), 5), b"new").new == Row(2, 5)
