"""Remembers when a key got a new version, until its jobs have read their schedules again.

That can take minutes: a job first ends its run, and a restart waits for all work of its shard. If
the new schedule applied only from then on, it would skip the due times in between.

A record does not name its schedule, so an owner keeps a `next_ms` that has passed, and computes any
other again. Only the owner's memory has the time of an edit. The lookup is therefore made even
while a stop waits, so that the next owner finds its result in the record.
"""

from collections.abc import Callable
from typing import Final, NamedTuple


class Edit(NamedTuple):
    """The times of the first and the last of a key's new versions, in Unix milliseconds.

    Any of them may have changed the schedule. So that no run is lost, the old schedule applies
    until the last, and the new one from the first.
    """

    first_ms: int
    last_ms: int


_ByJob = dict[str, Edit | None]
"""None for a job that was edited, but has no schedule to read."""


class RestartEdits:
    """The edits of each job of a shard, between its stop and its next start on this executor."""

    def __init__(self) -> None:
        self._by_key: Final[dict[str, tuple[int, _ByJob]]] = {}  # with the shard's epoch

    def keep(self, key: str, epoch: int, edits: _ByJob) -> None:
        """Store the edits of a shard that stops, by job."""
        if edits:
            self._by_key[key] = (epoch, edits)

    def extend(self, key: str, now_ms: int) -> None:
        """Add a version that has arrived during the restart."""
        epoch, edits = self._by_key.get(key, (0, {}))
        extended = {job: edit and Edit(edit.first_ms, now_ms) for job, edit in edits.items()}
        self.keep(key, epoch, extended)

    def take(self, key: str, epoch: int) -> _ByJob:
        """Return the edits, unless another owner may have run the jobs meanwhile."""
        kept_epoch, edits = self._by_key.pop(key, (epoch, {}))
        return edits if kept_epoch == epoch else {}

    def prune(self, is_assigned: Callable[[str], bool]) -> None:
        """Drop the edits of shards that have left."""
        for key in [key for key in self._by_key if not is_assigned(key)]:
            del self._by_key[key]
