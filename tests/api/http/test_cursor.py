"""Parsing a cursor, `<cluster ID>:<revision>`, and comparing it with a node's current state."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.api.http.cursor import REVISION_MAX, Cursor, CursorPosition, parse


@given(
    st.text(st.characters(codec="ascii", categories=("L", "N")), min_size=1, max_size=64),
    st.integers(0, REVISION_MAX),
)
def test_cursor_round_trip(cluster_id: str, revision: int):
    cursor = Cursor(cluster_id, revision)
    assert parse(str(cursor)) == cursor


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":",
        "c:",
        ":1",
        "c",
        "c:-1",
        "c:1.0",
        "c:x",
        "c:\u0661",  # a digit, but not an ASCII one
        "c:" + "9" * 17,  # above `REVISION_MAX`
        "c" * 127 + ":1",  # longer than 128 characters
    ],
)
def test_malformed_cursor_parses_to_none(text: str):
    assert parse(text) is None


@given(st.text(max_size=200))
def test_reading_a_cursor_never_raises(text: str):
    cursor = parse(text)
    assert cursor is None or cursor.revision <= REVISION_MAX


def test_cursor_position_is_relative_to_the_current_state():
    cursor = Cursor(cluster_id="c", revision=5)
    assert cursor.position(cluster_id="c", revision=6) is CursorPosition.BEHIND
    assert cursor.position(cluster_id="c", revision=5) is CursorPosition.CURRENT
    assert cursor.position(cluster_id="c", revision=4) is CursorPosition.AHEAD
    # The cursor is from another cluster.
    assert cursor.position(cluster_id="d", revision=4) is CursorPosition.NEW
