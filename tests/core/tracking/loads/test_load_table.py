"""`LoadTable`, which stores smoothed shard loads in blocks of arrays.

A shard's mean load is its weighted sum divided by its weight. `put_block` stores one executor's
shards together: `totals` are their weighted sums, and `ended` is the time of the report. `put` adds
a single shard to a shared block. A removed shard leaves an unused slot until its block is
compacted. Sealing a block turns its keys into a tuple, which the garbage collector does not track.
`has_keys` says whether a block holds exactly the given keys, in that order.
"""

import gc
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.tracking.loads.table import LOOSE_MAX, SPARSE, LoadBlock, LoadTable


class Entry(NamedTuple):
    """What the table stores for one shard."""

    total: float
    weight: float = 1.0
    reported_at: float = 0.0


KEYS = [f"s{number}" for number in range(40)]
key_lists = st.lists(st.sampled_from(KEYS), unique=True, min_size=1)
values = st.floats(0.01, 100.0)
# A change is an action, its key or keys, and a number that serves as both load and time.
table_changes = st.one_of(
    st.tuples(st.just("put"), st.sampled_from(KEYS), values),
    st.tuples(st.just("remove"), st.sampled_from(KEYS), values),
    st.tuples(st.just("put_block"), key_lists, values),
)


@given(st.lists(table_changes, max_size=60))
def test_the_table_behaves_like_a_dict_with_bounded_slots(changes) -> None:
    table, model = LoadTable(), {}
    for action, subject, value in changes:
        match action:
            case "put":
                table.put(subject, Entry(total=value, reported_at=value))
                model[subject] = Entry(total=value, reported_at=value)
            case "remove":
                table.remove(subject)
                model.pop(subject, None)
            case "put_block":
                table.put_block(
                    tuple(subject),
                    totals=[value] * len(subject),
                    weights=[2.0] * len(subject),
                    ended=value,
                )
                model.update(
                    dict.fromkeys(subject, Entry(total=value, weight=2.0, reported_at=value))
                )
    assert {key: table.get(key) for key in table} == model
    assert len(table) == len(model)
    # An empty block is dropped, and one of SPARSE slots or more is kept at least half full. No
    # shard therefore accounts for more than SPARSE slots.
    assert table.slots <= SPARSE * len(model)
    known = sorted(model)
    assert table.means_of(known) == [model[key].total / model[key].weight for key in known]
    # A shard is fresh if its last report is not older than `oldest`.
    for oldest in (0.0, 50.0, 101.0):
        fresh = sum(entry.reported_at >= oldest for entry in model.values())
        assert table.count_fresh(KEYS, oldest) == fresh
        # `look_up` returns the means and the number of fresh shards in one call.
        assert table.look_up(known, oldest) == (table.means_of(known), fresh)


changes_and_updates = st.one_of(
    table_changes,
    st.tuples(st.just("update"), key_lists, values),
    st.tuples(st.just("rescale"), key_lists, values),
)


@given(st.lists(changes_and_updates, max_size=40))
def test_a_block_total_is_the_sum_of_its_means(changes) -> None:
    table = LoadTable()
    for action, subject, value in changes:
        match action:
            case "put":
                table.put(subject, Entry(total=value, weight=0.5, reported_at=value))
            case "remove":
                table.remove(subject)
            case "put_block":
                # Give the shards of one block different weights.
                weights = [0.5 if key in KEYS[::2] else value / 100.0 for key in subject]
                table.put_block(tuple(subject), [value] * len(subject), weights, ended=value)
            case "update":
                for load_block in table.blocks():
                    # Add a report: the old sums keep 0.9 of their weight, and it gets 0.1.
                    load_block.update(
                        [value] * len(load_block.keys), kept=0.9, fresh=0.1, now=value
                    )
            case "rescale":  # after a change of the smoothing horizon
                table.rescale(horizon_s=20.0, former_s=10.0)
        for load_block in table.blocks():
            assert load_block.total == pytest.approx(sum(load_block.means))


def test_a_sparse_block_is_compacted() -> None:
    table = LoadTable()
    keys = tuple(f"k{number}" for number in range(1_000))
    load_block = table.put_block(keys, totals=[1.0] * 1_000, weights=[1.0] * 1_000, ended=5.0)
    assert load_block.has_keys(keys)
    for removed in keys[:501]:
        table.remove(removed)
    # More than half of the slots became unused, so the rest was copied to a new block.
    assert table.slots == 499
    assert not load_block.has_keys(keys)
    assert table.get(keys[999]) == Entry(total=1.0, reported_at=5.0)
    for removed in keys[501:]:
        table.remove(removed)
    assert table.slots == 0


def test_single_shards_share_bounded_blocks() -> None:
    table = LoadTable()
    # A shared block holds LOOSE_MAX shards, so the last shard opens a second one.
    for number in range(LOOSE_MAX + 1):
        table.put(f"k{number}", Entry(total=float(number)))
    assert table.slots == LOOSE_MAX + 1
    assert table.get(f"k{LOOSE_MAX}") == Entry(total=float(LOOSE_MAX))
    for number in range(LOOSE_MAX + 1):
        table.remove(f"k{number}")
    # The emptied blocks leave no slots behind.
    table.put("k", Entry(total=1.0))
    assert table.slots == 1


@pytest.mark.heavy
def test_the_garbage_collector_does_not_track_keys_of_full_or_compacted_blocks() -> None:
    table = LoadTable()
    block = table.put_block(
        tuple(f"a{number}" for number in range(100)),
        totals=[1.0] * 100,
        weights=[1.0] * 100,
        ended=5.0,
    )
    for number in range(LOOSE_MAX + 1):
        table.put(f"k{number}", Entry(total=1.0))
    gc.collect()
    (full,) = [load_block for load_block in table.blocks() if len(load_block.keys) == LOOSE_MAX]
    assert not gc.is_tracked(block.keys)
    assert not gc.is_tracked(full.keys)
    # Removing more than half of the 100 keys compacts the block to the other 49.
    for removed in block.keys[:51]:
        table.remove(removed)
    gc.collect()
    (compacted,) = [load_block for load_block in table.blocks() if len(load_block.keys) == 49]
    assert not gc.is_tracked(compacted.keys)
    # A shard of the compacted block can still be updated.
    table.put("a70", Entry(total=2.0))
    assert table.get("a70") == Entry(total=2.0)


def test_a_sealed_block_can_be_extended() -> None:
    load_block = LoadBlock(number=1)
    load_block.append("a", Entry(total=1.0))
    load_block.seal()
    load_block.append("b", Entry(total=2.0))
    # `has_keys` matches only a sealed block.
    assert not load_block.has_keys(("a", "b"))
    assert load_block.live == 2  # the number of slots in use
    load_block.seal()
    assert load_block.has_keys(("a", "b"))


def test_an_unmeasured_shard_is_not_found() -> None:
    table = LoadTable()
    assert table.get("x") is None
    assert "x" not in table
    assert table.means_of(["x"]) is None
    assert table.look_up(["x"], oldest=0.0) is None
    assert table.means_of([]) == []
    table.remove("x")  # must not raise
