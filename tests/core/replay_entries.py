"""Replays log entries on an empty state, to compare the results of different processes.

`test_properties.py` runs it as a program under different values of PYTHONHASHSEED. It then reads a
JSON list of hex-encoded entries, and prints the final snapshot and each entry's outcome as JSON.
"""

import json
import sys

from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import encode_snapshot
from tests.store.encoding import decode_entry


def replay_entries(hex_entries: list[str]) -> dict[str, object]:
    state = ClusterState()
    outcomes = [repr(state.apply(decode_entry(bytes.fromhex(entry)))) for entry in hex_entries]
    return {"snapshot": b"".join(encode_snapshot(state.image())).hex(), "outcomes": outcomes}


if __name__ == "__main__":
    json.dump(replay_entries(json.load(sys.stdin)), sys.stdout)
