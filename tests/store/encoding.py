"""Test helpers that encode and decode log entries and snapshots with this version's codec."""

from coordinator.core.planner import run_to_completion
from coordinator.store.codec import FORMATS, read_snapshot


def encode_entry(entry):
    return FORMATS.encode(entry, FORMATS.newest)


def decode_entry(payload):
    return FORMATS.decode(payload)[1]


def decode_snapshot(parts):
    return run_to_completion(read_snapshot(parts))
