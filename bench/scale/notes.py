"""Reads the nodes' recorded measurements by phase."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from bench.scale.node import Change, Note
from tests.rig.results import percentile

LINE: Final = msgspec.json.Decoder(Note)


@dataclass(frozen=True, slots=True)
class Lag:
    """Event loop stalls over a period, in CPU milliseconds. `wall` uses wall time."""

    p99: float
    max: float
    wall_p99: float
    wall_max: float


@dataclass(slots=True)
class Notebook:
    """Reads one node's records incrementally."""

    path: Path
    notes: list[Note] = field(default_factory=list)
    _read: int = 0

    def read(self) -> list[Note]:
        """Return all records so far."""
        if self.path.exists():
            with self.path.open("rb") as file:
                file.seek(self._read)
                data = file.read()
            whole = data.rfind(b"\n") + 1
            self._read += whole
            self.notes += (LINE.decode(line) for line in data[:whole].splitlines())
        return self.notes

    def between(self, since: float, until: float) -> list[Note]:
        """Return the records in this period."""
        return [note for note in self.read() if since <= note.at <= until]

    @property
    def last(self) -> Note | None:
        """Return the latest record."""
        notes = self.read()
        return notes[-1] if notes else None

    def changes(self, since: float) -> list[Change]:
        """Return the changes since the given time."""
        return [one for note in self.read() for one in note.changes if one.at >= since]


def lag_of(notes: Iterable[Note]) -> Lag:
    """Compute lag over all samples, counting unrecorded ones as zero."""
    stalls: list[float] = []
    walls: list[float] = []
    looks = 0
    for note in notes:
        stalls += note.stalls_ms
        walls += note.walls_ms
        looks += note.looks
    idle = [0.0] * max(0, looks - len(stalls))
    stalls, walls = sorted(idle + stalls), sorted(idle + walls)
    return Lag(
        p99=percentile(stalls, 0.99),
        max=max(stalls, default=0.0),
        wall_p99=percentile(walls, 0.99),
        wall_max=max(walls, default=0.0),
    )
