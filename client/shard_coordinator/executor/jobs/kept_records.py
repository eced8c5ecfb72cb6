"""Keeps the records of the shards that a lost lease has stopped.

The next cluster may have only a backup's records, and would repeat the later runs. Simply writing
the records again would be wrong in the same cluster: another owner may since have used up a retry
or changed the schedule, and the older record would undo that.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from shard_coordinator.protocol import JobProgress


class KeptRecords:
    """Holds a shard's records until it starts here again, or is known to be elsewhere."""

    def __init__(self) -> None:
        self._by_key: Final[dict[str, list[JobProgress]]] = {}

    def keep(self, key: str, records: list[JobProgress]) -> None:
        """Keep a stopped shard's records. It has none if it stopped before they were read."""
        if records:
            self._by_key[key] = records

    def __iter__(self) -> Iterator[JobProgress]:
        return (record for records in self._by_key.values() for record in records)

    def take_later(self, key: str, stored: Mapping[str, JobProgress]) -> list[JobProgress]:
        """Forget a shard's records, and return those with an attempt that the stored ones lack."""
        return [
            record
            for record in self._by_key.pop(key, ())
            if record.job in stored and _progress(record) > _progress(stored[record.job])
        ]

    def prune(self, is_assigned: Callable[[str], bool]) -> None:
        """Forget the shards that will not start here."""
        for key in [key for key in self._by_key if not is_assigned(key)]:
            del self._by_key[key]


def _progress(record: JobProgress) -> tuple[int, int]:
    return record.due_ms, max(record.error_ms, record.began_ms + record.duration_ms)
