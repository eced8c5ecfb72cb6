"""Test helpers that encode and decode log entries and snapshots with this version's codec.

The codec numbers the versions of its encoding, called *formats*, and reads snapshots in slices.
These helpers hide both from tests that only need the bytes or the decoded value.
"""

from coordinator.core.planner import run_to_completion
from coordinator.store.codec import FORMATS, read_snapshot

DEEPLY_NESTED = b"\x91" * 100_000 + b"\xc0"
"""Bad input for a decoder: MessagePack arrays nested 100,000 deep, beyond its recursion limit."""


def encode_entry(entry):
    return FORMATS.encode(entry, FORMATS.newest)


def decode_entry(payload):
    _format, entry = FORMATS.decode(payload)
    return entry


def decode_snapshot(parts):
    return run_to_completion(read_snapshot(parts))
