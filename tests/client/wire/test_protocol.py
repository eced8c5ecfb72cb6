"""A `Cursor` is a cluster ID and a revision, written as "CLUSTER_ID:REVISION"."""

import pytest

from shard_coordinator.wire.protocol import Cursor


@pytest.mark.parametrize("text", ["", "c1", ":7", "c1:", "c1:x", "c1:-1", "c1:²", "c1:" + "9" * 21])
def test_invalid_cursors_are_rejected(text):
    with pytest.raises(ValueError, match="not a cursor"):
        Cursor.parse(text)


def test_a_cursor_round_trips_through_text():
    # Only the last colon separates the two parts.
    assert Cursor.parse("a:b:17") == Cursor("a:b", 17)
    assert str(Cursor("a:b", 17)) == "a:b:17"
