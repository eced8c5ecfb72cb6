"""`StrikeIndex` gives the same answers as a scan of the shards that have strikes.

The leader uses the index to find poison shards without reading every record. A shard is "in
service" if it is neither parked nor being retired, that is, if it has no `fate`.
"""

from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.model.shard import Cause, Fate, Marks, Shard, ShardState, Strike, StrikeKind
from coordinator.core.state.poison import failed_starts_of
from coordinator.core.state.strike_index import LISTED_CRASHES_MIN, StrikeIndex, crashes_of

pytestmark = pytest.mark.long


ADD, REMOVE = 1, -1
"""The `sign` argument of `StrikeIndex.update`."""
KEYS = ("s", "t", "u", "v")
STRIKES_MAX = 4

# There are few values of each field, so that records often share a key, an executor or a crash.
STRIKES = st.builds(
    Strike,
    kind=st.sampled_from(StrikeKind),
    executor=st.sampled_from(["a", "b"]),
    at_ms=st.integers(0, 2),
)
SHARDS = st.builds(
    Shard,
    key=st.sampled_from(KEYS),
    state=st.sampled_from([ShardState.VACANT, ShardState.OWNED]),
    executor=st.sampled_from([None, "a", "b"]),
    cause=st.sampled_from([Cause.PLACED, Cause.FAILED]),
    marks=st.builds(
        Marks,
        reserved=st.sampled_from([None, "a"]),
        fate=st.sampled_from([None, Fate.PARKED, Fate.RETIRED]),
        strikes=st.lists(STRIKES, max_size=STRIKES_MAX).map(tuple),
    ),
)


def keys_of(shards: Iterable[Shard]) -> set[str]:
    return {shard.key for shard in shards}


def assert_keys_match(index: StrikeIndex, struck: list[Shard]) -> None:
    assert set(index) == keys_of(struck)
    assert len(index) == len(struck)
    assert {key for key in KEYS if key in index} == keys_of(struck)
    assert set(index.owned("a")) == keys_of(shard for shard in struck if shard.executor == "a")
    # The index does not list the keys of shards with fewer crashes.
    for count in range(LISTED_CRASHES_MIN, STRIKES_MAX + 1):
        expected = keys_of(shard for shard in struck if crashes_of(shard) == count)
        assert set(index.with_crashes(count)) == expected


def assert_shard_counts_match(index: StrikeIndex, struck: list[Shard]) -> None:
    assert index.parked == sum(shard.fate is Fate.PARKED for shard in struck)
    in_service = [shard for shard in struck if shard.fate is None]
    for threshold in range(STRIKES_MAX + 1):
        crashing = keys_of(shard for shard in in_service if crashes_of(shard) >= threshold)
        failing = keys_of(shard for shard in in_service if failed_starts_of(shard) >= threshold)
        assert index.at_least(crashes=threshold) == len(crashing)
        assert index.suspected(threshold) == len(crashing | failing)


def assert_unassigned_shards_match(index: StrikeIndex, struck: list[Shard]) -> None:
    """The index calls unassigned shards "waiting"."""
    unassigned = [s for s in struck if s.state is ShardState.VACANT and s.reserved is None]
    assert index.waiting == len(unassigned)
    highest_crash_count = max(map(crashes_of, unassigned), default=0)
    assert index.most_waiting == highest_crash_count
    assert set(index.failed) == keys_of(s for s in unassigned if s.cause is Cause.FAILED)


def assert_crash_counts_match(index: StrikeIndex, struck: list[Shard]) -> None:
    # One crash strikes many shards, so it is identified by its executor and time.
    crashes = set()
    for shard in struck:
        crashes |= {(s.executor, s.at_ms) for s in shard.strikes if s.kind is StrikeKind.CRASH}
    assert index.crashes == len(crashes)
    assert index.crashes_by_executor() == Counter(executor for executor, _ in crashes)


@given(new_records=st.lists(SHARDS, max_size=30))
def test_the_index_matches_a_scan_after_each_change_of_a_record(new_records: list[Shard]) -> None:
    index = StrikeIndex()
    shards: dict[str, Shard] = {}
    for record in new_records:
        if record.key in shards:
            index.update([shards[record.key]], REMOVE)
        index.update([record], ADD)
        shards[record.key] = record

        struck = [shard for shard in shards.values() if shard.strikes]
        assert_keys_match(index, struck)
        assert_shard_counts_match(index, struck)
        assert_unassigned_shards_match(index, struck)
        assert_crash_counts_match(index, struck)

    rebuilt = StrikeIndex()
    rebuilt.update(shards.values(), ADD)
    assert rebuilt == index

    index.update(shards.values(), REMOVE)
    assert index == StrikeIndex()
    assert all(len(internal_table) == 0 for internal_table in index.tables())


def test_an_index_is_not_equal_to_an_object_of_another_type() -> None:
    assert StrikeIndex() != {}
