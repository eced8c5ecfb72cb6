"""Keeps records of stopped shards, in case the cluster is lost before another owner has them.

The next cluster may have only a backup's records, and would repeat the later runs. Simply writing
the records again would be wrong in the same cluster: another owner may since have used up a retry
or changed the schedule, and the older record would undo that.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from shard_coordinator.wire.protocol import JobProgress

_KEEP_S: Final = 60.0  # for the next owner to start the shard and read its records


class _StoppedShard(NamedTuple):
    records: list[JobProgress]
    stopped_at: float


class KeptRecords:
    """Holds a shard's records until it starts here again, or has been elsewhere for a while."""

    def __init__(self) -> None:
        self._by_key: Final[dict[str, _StoppedShard]] = {}

    def keep(self, key: str, records: list[JobProgress], now: float) -> None:
        """Keep a stopped shard's records. It has none if it stopped before they were read."""
        if records:
            self._by_key[key] = _StoppedShard(records, now)

    def __iter__(self) -> Iterator[JobProgress]:
        return (record for shard in self._by_key.values() for record in shard.records)

    def take_later(self, key: str, stored: Mapping[str, JobProgress]) -> list[JobProgress]:
        """Forget a shard's records, and return those with an attempt that the stored ones lack."""
        if key not in self._by_key:
            return []
        return [
            record
            for record in self._by_key.pop(key).records
            if record.job in stored and attempt_order(record) > attempt_order(stored[record.job])
        ]

    def prune(self, is_assigned: Callable[[str], bool], now: float) -> None:
        """Forget the shards that will not start here. Call this only while the cluster works."""
        for key, shard in list(self._by_key.items()):
            if now - shard.stopped_at > _KEEP_S and not is_assigned(key):
                del self._by_key[key]


def attempt_order(record: JobProgress) -> tuple[int, int]:
    """Order the records of a job by their last success, and then by their last attempt."""
    return record.due_ms, max(record.error_ms, record.began_ms + record.duration_ms)
