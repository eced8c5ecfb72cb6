"""The hash that maps a user's key to one of a fixed namespace's shards must never change.

`place_of(key, count)` is the shard's number, and `shard_for` the same as a string. `hashed` picks
an executor for a key, as a router does when it has no routing table.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.planner import hash_place
from shard_coordinator import shard_for
from shard_coordinator.wire.hashing import hashed, place_of

# Never change these: a different hash would remap every user's keys.
VECTORS = {
    ("", 1024): "761",
    ("a", 1024): "656",
    ("customer-7", 1024): "335",
    ("Zürich", 1000): "318",
    ("鍵", 7): "4",
}


@pytest.mark.parametrize(("key", "count"), VECTORS)
def test_hashes_match_the_published_vectors(key, count):
    assert shard_for(key, count) == VECTORS[key, count]


@given(st.text(st.characters(codec="utf-8"), max_size=60), st.integers(1, 5_000))
def test_every_key_has_a_shard_that_exists(key, count):
    assert 0 <= place_of(key, count) < count
    assert shard_for(key, count) == str(place_of(key, count))


def test_client_hashing_matches_the_coordinators_first_placement():
    executors = [f"e{number}" for number in range(7)]
    keys = [f"tenant-{number}" for number in range(200)]
    assert {key: hashed(key, sorted(executors)) for key in keys} == hash_place(keys, executors)


def test_a_count_of_zero_is_rejected():
    with pytest.raises(ValueError, match="must be at least 1"):
        shard_for("a", 0)
