"""`Reclaimer` frees the memory of a discarded namespace in slices, to avoid a long pause.

Each `work()` does one slice, and the reclaimer is truthy while work remains.
"""

import sys
from itertools import pairwise

from coordinator.store.reclaimer import SLICE_RECORDS, Reclaimer
from tests.core.builders import namespace_of, state_with


def test_a_namespace_that_is_discarded_is_freed_in_slices_of_bounded_size():
    state = state_with(executors=2, shards=3 * SLICE_RECORDS)
    # Watch every 64th shard record. A drop in its reference count shows that it was released.
    sample = [*namespace_of(state).shards.values()][::64]
    initial_counts = [sys.getrefcount(record) for record in sample]
    reclaimer = Reclaimer()
    reclaimer.put(state.namespaces.values())
    del state
    freed = [0]  # after each slice, how many of the sampled records have been released
    while reclaimer:
        reclaimer.work()
        counts = [sys.getrefcount(record) for record in sample]
        freed.append(
            sum(after < before for after, before in zip(counts, initial_counts, strict=True))
        )
    # One slice frees at most `SLICE_RECORDS` records, of which every 64th is in the sample.
    assert max(after - before for before, after in pairwise(freed)) <= SLICE_RECORDS / 64
    assert freed[-1] == len(sample)


def test_a_discarded_namespace_stays_readable():
    state = state_with(executors=2, shards=10)
    reader = namespace_of(state)
    reclaimer = Reclaimer()
    reclaimer.put([reader])
    while reclaimer:
        reclaimer.work()
    assert sorted(reader.shards) == [str(number) for number in range(10)]
    assert not reclaimer
    reclaimer.work()  # nothing is left to do
