"""Namespaces are freed in bounded slices, without affecting remaining readers."""

import sys
from itertools import pairwise

from coordinator.store.reclaimer import SLICE_RECORDS, Reclaimer
from tests.core.builders import fleet, namespace_of


def test_a_namespace_that_is_discarded_is_freed_in_slices_of_bounded_size():
    state = fleet(2, 3 * SLICE_RECORDS)
    sample = [*namespace_of(state).shards.values()][::64]
    held = [sys.getrefcount(record) for record in sample]
    reclaimer = Reclaimer()
    reclaimer.put(state.namespaces.values())
    del state
    freed = [0]
    while reclaimer:
        reclaimer.work()
        now = [sys.getrefcount(record) for record in sample]
        freed.append(sum(after < before for after, before in zip(now, held, strict=True)))
    assert max(after - before for before, after in pairwise(freed)) <= SLICE_RECORDS / 64
    assert freed[-1] == len(sample)


def test_a_discarded_namespace_stays_readable():
    state = fleet(2, 10)
    reader = namespace_of(state)
    reclaimer = Reclaimer()
    reclaimer.put([reader])
    while reclaimer:
        reclaimer.work()
    assert sorted(reader.shards) == [str(number) for number in range(10)]
    assert not reclaimer
    reclaimer.work()  # nothing is left to do
