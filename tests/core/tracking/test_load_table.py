"""Block storage of smoothed loads."""

import gc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.tracking.loads.table import LOOSE_MAX, SPARSE, LoadBlock, LoadTable
from coordinator.core.tracking.loads.tracker import LoadTracker

KEYS = [f"s{number}" for number in range(40)]
few = st.lists(st.sampled_from(KEYS), unique=True, min_size=1)
figure = st.floats(0.01, 100.0)
change = st.one_of(
    st.tuples(st.just("put"), st.sampled_from(KEYS), figure),
    st.tuples(st.just("remove"), st.sampled_from(KEYS), figure),
    st.tuples(st.just("lay"), few, figure),
)


@given(st.lists(change, max_size=60))
def test_the_table_behaves_like_a_dict_with_bounded_slots(changes) -> None:
    table, model = LoadTable(), {}
    for action, subject, value in changes:
        match action:
            case "put":
                table.put(subject, (value, 1.0, value))
                model[subject] = (value, 1.0, value)
            case "remove":
                table.remove(subject)
                model.pop(subject, None)
            case _:
                table.put_block(tuple(subject), [value] * len(subject), [2.0] * len(subject), value)
                model.update(dict.fromkeys(subject, (value, 2.0, value)))
    assert {key: table.get(key) for key in table} == model
    assert len(table) == len(model)
    assert table.slots <= 2 * len(model) + SPARSE * len(model)
    known = sorted(model)
    assert table.means_of(known) == [model[key][0] / model[key][1] for key in known]
    for oldest in (0.0, 50.0, 101.0):
        fresh = sum(reported_at >= oldest for _, _, reported_at in model.values())
        assert table.count_fresh(KEYS, oldest) == fresh
        assert table.look_up(known, oldest) == (table.means_of(known), fresh)


work = st.one_of(
    change, st.tuples(st.just("fold"), few, figure), st.tuples(st.just("rescale"), few, figure)
)


@given(st.lists(work, max_size=40))
def test_a_block_total_is_the_sum_of_its_means(changes) -> None:
    table = LoadTable()
    for action, subject, value in changes:
        match action:
            case "put":
                table.put(subject, (value, 0.5, value))
            case "remove":
                table.remove(subject)
            case "lay":
                weights = [0.5 if key < "s2" else value / 100.0 for key in subject]
                table.put_block(tuple(subject), [value] * len(subject), weights, value)
            case "fold":
                for run in table.blocks():
                    run.update([value] * len(run.keys), 0.9, 0.1, value)
            case _:
                table.rescale(20.0, 10.0)
        for run in table.blocks():
            assert run.total == pytest.approx(sum(run.means))


def test_a_sparse_block_is_compacted() -> None:
    table = LoadTable()
    keys = tuple(f"k{number}" for number in range(1_000))
    run = table.put_block(keys, [1.0] * 1_000, [1.0] * 1_000, 5.0)
    assert run.has_keys(keys)
    for removed in keys[:501]:
        table.remove(removed)
    assert table.slots == 499
    assert not run.has_keys(keys)
    assert table.get(keys[999]) == (1.0, 1.0, 5.0)
    for removed in keys[501:]:
        table.remove(removed)
    assert table.slots == 0


def test_single_shards_share_bounded_blocks() -> None:
    table = LoadTable()
    for number in range(LOOSE_MAX + 1):
        table.put(f"k{number}", (float(number), 1.0, 0.0))
    assert table.slots == LOOSE_MAX + 1
    assert table.get(f"k{LOOSE_MAX}") == (float(LOOSE_MAX), 1.0, 0.0)
    for number in range(LOOSE_MAX + 1):
        table.remove(f"k{number}")
    table.put("k", (1.0, 1.0, 0.0))
    assert table.slots == 1


def test_the_collector_does_not_track_keys_of_full_blocks() -> None:
    table = LoadTable()
    block = table.put_block(
        tuple(f"a{number}" for number in range(100)), [1.0] * 100, [1.0] * 100, 5.0
    )
    for number in range(LOOSE_MAX + 1):
        table.put(f"k{number}", (1.0, 1.0, 0.0))
    gc.collect()
    full = [run for run in table.blocks() if len(run.keys) == LOOSE_MAX]
    assert [gc.is_tracked(run.keys) for run in (block, *full)] == [False, False]
    for removed in block.keys[:51]:
        table.remove(removed)
    gc.collect()
    packed = [run for run in table.blocks() if len(run.keys) == 49]
    assert [gc.is_tracked(run.keys) for run in packed] == [False]
    table.put("a70", (2.0, 1.0, 0.0))
    assert table.get("a70") == (2.0, 1.0, 0.0)


def test_a_sealed_block_can_be_extended() -> None:
    run = LoadBlock(1)
    run.append("a", (1.0, 1.0, 0.0))
    run.seal()
    run.append("b", (2.0, 1.0, 0.0))
    assert (run.has_keys(("a", "b")), run.live) == (False, 2)
    run.seal()
    assert run.has_keys(("a", "b"))


def test_an_unmeasured_shard_is_not_found() -> None:
    table = LoadTable()
    assert table.get("x") is None
    assert "x" not in table
    assert table.means_of(["x"]) is None
    assert table.look_up(["x"], 0.0) is None
    assert table.means_of([]) == []
    table.remove("x")


reports = st.lists(
    st.tuples(
        st.lists(st.one_of(st.none(), st.floats(0.0, 10.0)), min_size=3, max_size=3),
        st.floats(0.5, 5.0),
    ),
    min_size=1,
    max_size=12,
)


@given(reports)
def test_the_fast_path_matches_the_general_path(reported) -> None:
    keys = ("a", "b", "c")
    long, short = LoadTracker(60.0, 2.0), LoadTracker(60.0, 2.0)
    now = 0.0
    for loads, gap_s in reported:
        now += gap_s
        listed = dict(zip(keys, loads, strict=True))
        long.record_loads("e", listed, keys, now)
        if not short.record_same_shards("e", keys, loads, now):
            short.record_loads("e", listed, keys, now)
        assert short.entries(keys) == long.entries(keys)
        assert short.take_changed() == long.take_changed()


def test_the_fast_path_rejects_irregular_reports() -> None:
    tracker = LoadTracker(60.0, 2.0)
    assert not tracker.record_same_shards(
        "e", ("a", "b"), [1.0, 2.0], 0.0
    )  # nothing was reported before
    tracker.record_loads("e", {"a": 1.0, "b": 2.0}, ["a", "b"], 2.0)
    for loads in ([1.0, None], [1.0, -1.0], [1.0, float("inf")], [1.0, float("nan")]):
        assert not tracker.record_same_shards("e", ("a", "b"), loads, 4.0)
    assert not tracker.record_same_shards("e", ("b", "a"), [1.0, 2.0], 4.0)
    assert not tracker.record_same_shards("e", ("a",), [1.0], 4.0)
    assert tracker.smoothed("a") == 1.0
    tracker.take_changed()
    assert tracker.record_same_shards(
        "e", ("a", "b"), [1.0, 2.0], 2.0
    )  # a repetition: no window, no change
    assert not tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0, 3.0], 2.0, ["c"])
    assert tracker.take_changed() == set()
    tracker.forget("b")
    assert not tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0], 6.0)


def test_a_moved_shard_joins_the_block_of_its_new_owner() -> None:
    tracker = LoadTracker(60.0, 2.0)
    tracker.record_loads("e", {"a": 1.0, "b": 2.0}, ["a", "b"], 2.0)
    tracker.record_loads("f", {"b": 4.0, "c": 3.0}, ["b", "c"], 3.0)
    assert not tracker.record_same_shards("e", ("a", "b"), [9.0, 9.0], 4.0)
    assert tracker.record_same_shards("f", ("b", "c"), [4.0, 3.0], 5.0)
    assert tracker.smoothed("a") == 1.0
    assert tracker.smoothed("c") == pytest.approx(3.0)
    assert 2.0 < (tracker.smoothed("b") or 0.0) < 4.0
