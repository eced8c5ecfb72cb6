"""A bounded, replicated history of shard owners. No rule reads it."""

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from coordinator.core.model.shard import Shard, ShardChange
from coordinator.core.model.types import Namespace

HISTORY_MAX: Final = 32_768
"""Records per namespace: 4 MB, or about 30 deploys of 1,000 shards."""


class OwnershipRecord(NamedTuple):
    """A change of a shard's owner or epoch. The field order is stored in snapshots."""

    key: str
    executor: str | None
    """The new owner, or None if the shard lost its owner."""
    epoch: int
    """The new epoch, or 0 if the shard lost its owner."""
    since_ms: int


OwnershipRow = tuple[str, str | None, int, int]
"""An `OwnershipRecord` as a plain tuple, which is cheaper to create and to collect."""


@dataclass(frozen=True, slots=True)
class OwnerAtTime:
    """The owner of a shard at a requested time."""

    is_known: bool
    """If false, the time precedes the history and only `known_from_ms` is set."""
    executor: str | None = None
    epoch: int = 0
    since_ms: int | None = None
    until_ms: int | None = None
    """The time of the next change, if any."""
    known_from_ms: int | None = None
    """The earliest time for which the owner is known."""


class OwnershipHistory:
    """The most recent ownership changes in a namespace."""

    __slots__ = ("_records", "forgotten_ms")

    def __init__(self) -> None:
        self._records: deque[OwnershipRow] = deque()
        self.forgotten_ms: int | None = None
        """The time of the newest dropped record, if any."""

    def __len__(self) -> int:
        return len(self._records)

    def record(self, changes: Iterable[ShardChange], at_ms: int) -> None:
        """Record the shard updates that change an owner or epoch."""
        rows: list[OwnershipRow] = []
        for key, old, new in changes:
            if new is None or new.executor is None:
                if old is not None and old.executor is not None:
                    rows.append((old.key, None, 0, at_ms))
            elif old is None or old.epoch != new.epoch or old.executor != new.executor:
                rows.append((key, new.executor, new.epoch, at_ms))
        self.load(rows)

    def load(self, rows: Iterable[OwnershipRow]) -> None:
        """Append records, dropping the oldest beyond the limit."""
        self._records.extend(rows)
        for _ in range(len(self._records) - HISTORY_MAX):
            self.forgotten_ms = self._records.popleft()[3]

    def kept(self) -> tuple[OwnershipRow, ...]:
        """Copy all records for a snapshot."""
        return tuple(self._records)

    def of(self, key: str) -> list[OwnershipRecord]:
        """Return one shard's records, oldest first. Scans the whole history (2 ms)."""
        return [OwnershipRecord(*row) for row in self._records if row[0] == key]

    def unknown_grants(self, executor: str, epochs: Mapping[str, int]) -> dict[str, int]:
        """Return the epochs that were provably never granted to the executor. Scans everything."""
        granted = {(row[0], row[2]) for row in self._records if row[1] == executor}
        oldest = 0.0
        if self.forgotten_ms is not None:
            oldest = next((row[2] for row in self._records if row[2]), inf)
        return {
            key: epoch
            for key, epoch in epochs.items()
            if epoch >= oldest and (key, epoch) not in granted
        }

    def ended_epochs(self) -> dict[str, int]:
        """By key, an epoch up to which every run of the shard has ended. Scans everything."""
        ended, highest = {}, 0
        for key, executor, epoch, _ in self._records:
            highest = max(highest, epoch)
            if executor is None:
                ended[key] = highest
        return ended

    def owner_at(self, shard: Shard, info: Namespace, at_ms: int) -> OwnerAtTime:
        """Return the shard's owner at a time. Scans the whole history."""
        records = self.of(shard.key)
        if self.forgotten_ms is None:
            records.insert(0, OwnershipRecord(shard.key, None, 0, info.created_at_ms))
        elif not records:
            # The last change was dropped, but the shard's current record is valid since then.
            owner = _owner(shard)
            since_ms = shard.since_ms if owner[1] else self.forgotten_ms
            records = [OwnershipRecord(shard.key, *owner, since_ms)]
        result: OwnerAtTime | None = None
        for index, record in enumerate(records):
            if record.since_ms <= at_ms:
                result = OwnerAtTime(
                    is_known=True,
                    executor=record.executor,
                    epoch=record.epoch,
                    since_ms=record.since_ms,
                    until_ms=records[index + 1].since_ms if index + 1 < len(records) else None,
                    known_from_ms=records[0].since_ms,
                )
        return result or OwnerAtTime(is_known=False, known_from_ms=records[0].since_ms)


def _owner(shard: Shard | None) -> tuple[str | None, int]:
    """Return (owner, epoch), or (None, 0) if there is no owner."""
    return (None, 0) if shard is None or shard.executor is None else (shard.executor, shard.epoch)
