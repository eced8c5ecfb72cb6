"""Log entries round-trip exactly, and unreadable ones raise `UnknownFormatError`.

An entry is the msgpack of `[format, command name, fields]`; `Once` wraps a command with an
idempotency key. `FORMAT` is the oldest format, 1. A `Formats` is a codec that knows which format
introduced each command, and `FORMATS` is that of this version. `MalformedError` is the subclass for
data that no version can read, as opposed to data from a newer version.
"""

import random
import re
from contextlib import suppress

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coordinator.core import commands
from coordinator.core.model.types import Claim
from coordinator.store.codec import (
    FORMAT,
    FORMATS,
    Formats,
    MalformedError,
    NotReadableYetError,
    UnknownFormatError,
)
from tests.core import command_builders as cmd
from tests.core.any_commands import CLUSTER_KINDS, NAMESPACE_KINDS, any_command
from tests.core.command_builders import NS
from tests.rig.releases import ROOT
from tests.store.encoding import DEEPLY_NESTED, decode_entry, encode_entry

pack = msgspec.msgpack.encode


@pytest.mark.parametrize("kind", [*CLUSTER_KINDS, *NAMESPACE_KINDS], ids=lambda kind: kind.__name__)
def test_every_command_round_trips(kind: type[commands.Command]) -> None:
    pick = random.Random(1).choice
    for _ in range(20):
        command = any_command(pick, (kind,))
        assert decode_entry(encode_entry(command)) == command
        once = cmd.with_idempotency_key(command)
        assert decode_entry(encode_entry(once)) == once


def test_an_entry_names_its_format_and_its_command() -> None:
    entry_format, name, _fields = msgspec.msgpack.decode(encode_entry(cmd.declare_shards("a")))
    assert (entry_format, name) == (FORMAT, "DeclareShards")


VALID_FIELDS = {"namespace": "n", "keys": []}
INVALID_ENTRIES = {
    "no bytes": b"",
    "a byte that msgpack never uses": b"\xc1",
    "empty array": pack([]),
    "newer format": pack([FORMATS.newest + 1, "DeclareShards", VALID_FIELDS]),
    "unknown command": pack([FORMAT, "Unknown", {}]),
    "missing field": pack([FORMAT, "DeclareShards", {"namespace": "n"}]),
    "number for a string": pack([FORMAT, "DeclareShards", VALID_FIELDS | {"namespace": 1}]),
    "bytes for a string": pack([FORMAT, "DeclareShards", VALID_FIELDS | {"namespace": b"\xff"}]),
    "unknown command in Once": pack([FORMAT, "Once", ["k", "d", "Unknown", {}]]),
    "Once in Once": pack([FORMAT, "Once", ["k", "d", "Once", ["k", "d", "ResumeBalancer", {}]]]),
    "empty Once": pack([FORMAT, "Once", []]),
    "trailing byte": pack([FORMAT, "DeclareShards", VALID_FIELDS]) + b"\x00",
    "invalid UTF-8 in a field": b"\x93\x01\xadDeclareShards\x82\xa9namespace\xa1\xff\xa4keys\x90",
    "invalid UTF-8 in the command name": b"\x93\x01\xa1\xff\x80",
    "deeply nested entry": DEEPLY_NESTED,
    "deeply nested fields": b"\x93\x01\xadDeclareShards" + DEEPLY_NESTED,
    "deeply nested unknown field": b"\x93\x01\xadDeclareShards\x81\xa1x" + DEEPLY_NESTED,
}


@pytest.mark.parametrize("payload", INVALID_ENTRIES.values(), ids=INVALID_ENTRIES)
def test_invalid_entries_raise_one_error_type(payload: bytes) -> None:
    with pytest.raises(UnknownFormatError):
        decode_entry(payload)


# Formats. Two imaginary versions differ in one command, ResumeBalancer, which the new version adds
# in format 2. `readable` is the newest format that all nodes can read. `decode` returns an
# entry's format and its command.

ALL_COMMANDS = (*CLUSTER_KINDS, *NAMESPACE_KINDS)
OLD_CODEC = Formats({kind: FORMAT for kind in ALL_COMMANDS if kind is not commands.ResumeBalancer})
NEW_CODEC = Formats(dict.fromkeys(ALL_COMMANDS, FORMAT) | {commands.ResumeBalancer: FORMAT + 1})
RESUME = commands.ResumeBalancer(namespace=NS)


def test_a_version_reads_from_its_oldest_format_to_its_newest() -> None:
    assert (OLD_CODEC.oldest, OLD_CODEC.newest) == (FORMAT, FORMAT)
    assert (NEW_CODEC.oldest, NEW_CODEC.newest) == (FORMAT, FORMAT + 1)


def test_this_version_reads_the_formats_in_the_upgrade_guide() -> None:
    """A new format ends rollback, so none may be added by accident."""
    text = (ROOT / "docs/upgrade.md").read_text() + (ROOT / "CHANGELOG.md").read_text()
    listed = re.findall(r"^\| (\d+) \|", text, re.MULTILINE)
    assert sorted(map(int, listed)) == [*range(FORMAT + 1, FORMATS.newest + 1)]


def test_a_command_is_written_in_the_format_that_introduced_it() -> None:
    for entry in (RESUME, cmd.with_idempotency_key(RESUME)):
        assert NEW_CODEC.decode(NEW_CODEC.encode(entry, readable=FORMAT + 1)) == (FORMAT + 1, entry)
    for entry in (cmd.declare_shards("a"), cmd.with_idempotency_key(cmd.declare_shards("a"))):
        payload = NEW_CODEC.encode(entry, readable=FORMAT + 1)
        assert payload == OLD_CODEC.encode(entry, readable=FORMAT)
        assert OLD_CODEC.decode(payload) == (FORMAT, entry)


def test_a_command_that_some_nodes_cannot_read_is_refused_with_advice() -> None:
    with pytest.raises(NotReadableYetError, match=r"needs format 2.*Upgrade every node first"):
        NEW_CODEC.encode(RESUME, readable=FORMAT)
    with pytest.raises(NotReadableYetError):
        NEW_CODEC.encode(cmd.with_idempotency_key(RESUME), readable=FORMAT)


def test_an_older_version_distinguishes_newer_entries_from_invalid_bytes() -> None:
    with pytest.raises(UnknownFormatError) as newer:
        OLD_CODEC.decode(NEW_CODEC.encode(RESUME, readable=FORMAT + 1))
    assert not isinstance(newer.value, MalformedError)
    with pytest.raises(MalformedError):
        OLD_CODEC.decode(b"junk")
    with pytest.raises(MalformedError):  # a known format, but a field has the wrong type
        OLD_CODEC.decode(pack([FORMAT, "DeclareShards", {"namespace": 1, "keys": []}]))


HYPOTHESIS_SETTINGS = settings(max_examples=150, deadline=None, derandomize=True, database=None)


@HYPOTHESIS_SETTINGS
@given(st.binary(max_size=60), st.integers(0, 200))
@example(b"", 0)
def test_arbitrary_bytes_decode_or_are_rejected(junk: bytes, offset: int) -> None:
    valid = encode_entry(
        commands.MarkOverdue(namespace=NS, claims=(Claim("a", 1), Claim("b", 2**53)))
    )
    ending_in_junk = valid[:offset] + junk
    partly_overwritten = ending_in_junk + valid[offset + len(junk) :]
    for payload in (junk, ending_in_junk, partly_overwritten):
        with suppress(UnknownFormatError):  # any other exception fails the test
            decode_entry(payload)
