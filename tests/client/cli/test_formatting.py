"""How `shardctl` formats tables and records for a terminal.

`format_item` formats one JSON record. Its `name` is the field that `-o name` would print, and has
no effect on a table.
"""

import json

from shard_coordinator import errors
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli import output


def test_control_characters_are_replaced():
    """Text from the cluster must not control the terminal. This escape sequence would clear it."""
    assert "\x1b" not in output.align_columns([["a", "\x1b[2J"]])
    body = json.dumps({"key": "k", "why": "\x1b[2Jgone", "list": [], "flag": True}).encode()
    text = output.format_item(body, name="key", output="table")
    assert "\x1b" not in text
    assert "gone" in text
    assert "\x1b" not in cli_errors.format_error("x", errors.Refused("\x1b[2J\nmore"))


def test_columns_align_by_display_width():
    text = output.align_columns([["名前", "x"], ["ab", "y"], ["a", ""]])
    assert text.splitlines() == ["名前  x", "ab    y", "a"]


def test_nested_records_are_shown():
    blocked = [{"key": "a", "reason": "pinned"}, {"key": "b", "reason": "no_target"}]
    body = json.dumps({"blocked": blocked, "labels": {}}).encode()
    assert output.format_item(body, name="id", output="table").splitlines() == [
        "blocked  key=a, reason=pinned; key=b, reason=no_target",
        "labels   -",
    ]
