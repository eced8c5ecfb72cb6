"""`Reclaimer` frees the memory of a discarded namespace in slices, to avoid a long pause.

Each `work()` does one slice, and the reclaimer is truthy while work remains.
"""

import sys

from coordinator.store.reclaimer import SLICE_RECORDS, Reclaimer
from tests.core.builders import namespace_of, state_with

SAMPLE_INTERVAL = 64


def test_a_namespace_that_is_discarded_is_freed_in_slices_of_bounded_size():
    state = state_with(executors=2, shards=3 * SLICE_RECORDS)
    # Keep a sample of the shard records. A drop in a reference count shows that one was released.
    sample = list(namespace_of(state).shards.values())[::SAMPLE_INTERVAL]
    initial_counts = list(map(sys.getrefcount, sample))

    def count_released():
        counts = list(map(sys.getrefcount, sample))
        return sum(now < initial for now, initial in zip(counts, initial_counts, strict=True))

    reclaimer = Reclaimer()
    reclaimer.put(state.namespaces.values())
    del state
    released = 0
    while reclaimer:
        reclaimer.work()
        released_before, released = released, count_released()
        assert released - released_before <= SLICE_RECORDS / SAMPLE_INTERVAL
    assert released == len(sample)


def test_a_discarded_namespace_stays_readable_for_a_reader_that_still_refers_to_it():
    """The reclaimer only drops its own references, and never empties a table."""
    state = state_with(executors=2, shards=10)
    namespace = namespace_of(state)
    reclaimer = Reclaimer()
    reclaimer.put([namespace])
    while reclaimer:
        reclaimer.work()
    assert sorted(namespace.shards) == [str(number) for number in range(10)]


def test_a_reclaimer_without_work_does_nothing():
    reclaimer = Reclaimer()
    reclaimer.work()
    assert not reclaimer
