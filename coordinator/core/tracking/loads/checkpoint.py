"""Saves smoothed loads in the log, so that a new leader does not have to measure them again.

A checkpoint is written one chunk at a time to keep the log responsive.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from coordinator.core.commands import Command, RecordLoads
from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.load_checkpoint import (
    CHUNK_BYTES,
    CHUNKS_MAX,
    LoadCheckpoint,
    entry_bytes,
    pack_chunk,
    unpack_chunk,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.core.tracking.loads.vanished import VanishedLoads

PERIOD_S: Final = 60.0
"""Time between checkpoints. A leader change loses about a minute of reports, which is little
compared with a one-hour smoothing horizon."""

REQUEST_DELAY_S: Final = 2.0
"""Delay of a requested checkpoint, so that it covers all batches of a small import."""

WRITE_RATIO: Final = 0.9
"""The fraction of the period used for writing, so that checkpoints do not overlap."""

KNOWN_RATIO: Final = 0.95
"""Fine tuning starts early if this fraction of the owned shards has a settled saved load."""


@dataclass(slots=True)
class LoadCheckpointer:
    """Restores the previous leader's checkpoint and writes new ones."""

    reading: Iterator[bytes] | None
    """The chunks that are still to be restored."""
    read_ms: int
    """When the restored checkpoint was started."""
    next_at: float
    vanished: VanishedLoads
    settled: int = 0
    """How many restored loads are based on a long enough sample."""
    writing: Iterator[tuple[list[str], bool]] | None = None
    sweep_ms: int = 0
    number: int = 0
    began_at: float = 0.0
    pause_s: float = 0.0
    report_count: int = -1
    """The report count at the last checkpoint. Without new reports, none is written."""

    @classmethod
    def begin(
        cls, namespace: NamespaceState, now: float, vanished: VanishedLoads
    ) -> LoadCheckpointer:
        """Create the state for a new term."""
        checkpoint = namespace.saved_loads.complete or LoadCheckpoint(0, ())
        return cls(
            reading=iter(checkpoint.chunks) if checkpoint.chunks else None,
            read_ms=checkpoint.at_ms,
            next_at=now + PERIOD_S,
            vanished=vanished,
        )

    def read(self, loads: LoadTracker, now: float, at_ms: int, after_s: float) -> None:
        """Restore one chunk. A load counts as settled if it covers `after_s` of reports."""
        chunk = None if self.reading is None else next(self.reading, None)
        if chunk is None:
            self.reading = None
            return
        entries = unpack_chunk(chunk)
        loads.restore(entries, now, age_s=max(0.0, (at_ms - self.read_ms) / 1000.0))
        self.settled += sum(loads.is_settled(key, after_s) for key, _, _ in entries)

    def is_enough(self, namespace: NamespaceState) -> bool:
        """Whether the restored loads are enough for fine tuning."""
        owned = sum(len(namespace.owned(executor)) for executor in namespace.executors)
        return self.reading is None and self.settled >= KNOWN_RATIO * owned

    def write(
        self,
        namespace: NamespaceState,
        loads: LoadTracker,
        now: float,
        at_ms: int,
        point: BalancePoint | None = None,
    ) -> list[Command]:
        """Return the next chunk if one is due. The last chunk carries `point`.

        Starting a checkpoint takes its own step: at a million shards it costs as much as a chunk.
        """
        if now < self.next_at:
            return []
        if self.writing is None:
            if loads.report_count == self.report_count or not len(loads):
                self.next_at = now + PERIOD_S
                return []
            self.writing = _chunk_keys(namespace)
            self.sweep_ms, self.began_at, self.number = at_ms, now, 0
            self.report_count = loads.report_count
            chunks = (
                sum(map(entry_bytes, _sample_keys(namespace)))
                / _SAMPLE_KEYS
                * len(namespace.shards)
            )
            self.pause_s = PERIOD_S * WRITE_RATIO / (1.0 + chunks / CHUNK_BYTES)
            return []
        keys, is_last = next(self.writing)
        return [
            RecordLoads(
                namespace=namespace.info.name,
                sweep_ms=self.sweep_ms,
                number=self.number,
                chunk=pack_chunk(self.vanished.entries(keys)),
                is_last=is_last,
                point=point if is_last else None,
            )
        ]

    def request(self, now: float) -> None:
        """Write a checkpoint soon even without new reports, because loads were imported."""
        self.report_count = -1
        if self.writing is None:
            self.next_at = min(self.next_at, now + REQUEST_DELAY_S)

    def record_outcome(self, command: RecordLoads, now: float, *, is_applied: bool) -> None:
        """Schedule the next chunk, or a new checkpoint if this one is complete or failed."""
        if is_applied and not command.is_last:
            self.number += 1
            self.next_at = now + self.pause_s
            return
        self.writing = None
        self.next_at = max(now, self.began_at + PERIOD_S)
        if not is_applied:
            self.report_count = -1


_SAMPLE_KEYS: Final = 64
"""Keys sampled to estimate the number of chunks."""


def _sample_keys(namespace: NamespaceState) -> list[str]:
    """Sample shard keys, repeating them if there are too few."""
    result = [key for part in namespace.shards.parts for key in islice(part, 1)]
    return [result[at % len(result)] for at in range(_SAMPLE_KEYS)] if result else []


def _chunk_keys(namespace: NamespaceState) -> Iterator[tuple[list[str], bool]]:
    """Yield the keys of each chunk, and whether it is the last.

    Shards created or retired during the iteration may or may not be included.
    """
    keys: list[str] = []
    size = chunks = 0
    for part in namespace.shards.parts:
        for key in list(part):
            more = entry_bytes(key)
            if size + more > CHUNK_BYTES:
                chunks += 1
                if chunks == CHUNKS_MAX:
                    yield keys, True
                    return
                yield keys, False
                keys, size = [], 0
            keys.append(key)
            size += more
    yield keys, True
