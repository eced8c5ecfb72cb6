"""The journal spreads large writes and deletions over several syncs.

A `Journal` is a Raft log that `sync` writes to a disk, here the in-memory `SimDisk`. It `is_behind`
while snapshot writes or deletions remain for later syncs. Unless a snapshot is stored `at_once`,
it is written a few chunks per sync, and the storage `is_busy` until the last one.
"""

import math

from coordinator.consensus.storage.journal import (
    CHUNK_BYTES,
    CHUNKS_PER_STEP_MAX,
    DELETES_PER_STEP_MAX,
    Journal,
)
from tests.consensus.harness import entry
from tests.sim.disk import SimDisk


def test_a_large_snapshot_is_written_in_batches_and_deleted_once_it_is_replaced():
    disk = SimDisk("n1")
    journal = Journal(disk, disk.load())
    for index in range(1, 20):
        journal.add(*entry(index=index, term=1))
    chunk_count = 10
    large_snapshot = b"x" * (CHUNK_BYTES * chunk_count)
    journal.snapshot_storage.put(large_snapshot, index=15, at_once=False)
    steps = 0
    while journal.snapshot_storage.is_busy:
        assert disk.snapshot is None
        journal.sync()
        steps += 1
    assert steps == math.ceil(chunk_count / CHUNKS_PER_STEP_MAX) > 1
    assert disk.load().snapshot == large_snapshot
    journal.snapshot_storage.put(b"y", index=18, at_once=False)
    while journal.is_behind:
        journal.sync()
    assert disk.chunks == {(18, 0): b"y"}  # keyed by (snapshot index, chunk number)


def test_a_long_truncation_is_written_in_batches():
    disk = SimDisk("n1")
    journal = Journal(disk, disk.load())
    count = 3 * DELETES_PER_STEP_MAX
    for index in range(1, count + 1):
        journal.add(*entry(index=index, term=1))
    journal.sync()
    journal.keep_tail = 2  # the fewest entries that a deletion may leave
    journal.deleteEntriesTo(count - 10)  # all but the last ten
    stored_counts = []
    while journal.is_behind:
        journal.sync()
        stored_counts.append(len(disk.entries))
    assert stored_counts == [count - DELETES_PER_STEP_MAX, count - 2 * DELETES_PER_STEP_MAX, 10]
