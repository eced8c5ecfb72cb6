"""Reads the nodes' recorded measurements by phase."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from bench.scale.node import Change, Sample
from tests.rig.results import percentile

LINE: Final = msgspec.json.Decoder(Sample)


@dataclass(frozen=True, slots=True)
class Lag:
    """Event loop stalls over a period, in CPU milliseconds. `wall` uses wall time."""

    p99: float
    max: float
    wall_p99: float
    wall_max: float


@dataclass(slots=True)
class SampleLog:
    """Reads one node's records incrementally."""

    path: Path
    samples: list[Sample] = field(default_factory=list)
    _read: int = 0

    def read(self) -> list[Sample]:
        """Return all records so far."""
        if self.path.exists():
            with self.path.open("rb") as file:
                file.seek(self._read)
                data = file.read()
            whole = data.rfind(b"\n") + 1
            self._read += whole
            self.samples += (LINE.decode(line) for line in data[:whole].splitlines())
        return self.samples

    def between(self, since: float, until: float) -> list[Sample]:
        """Return the records in this period."""
        return [sample for sample in self.read() if since <= sample.at <= until]

    @property
    def last(self) -> Sample | None:
        """Return the latest record."""
        samples = self.read()
        return samples[-1] if samples else None

    def changes(self, since: float) -> list[Change]:
        """Return the changes since the given time."""
        return [one for sample in self.read() for one in sample.changes if one.at >= since]


def lag_of(samples: Iterable[Sample]) -> Lag:
    """Compute lag over all samples, counting unrecorded ones as zero."""
    stalls: list[float] = []
    walls: list[float] = []
    probes = 0
    for sample in samples:
        stalls += sample.stalls_ms
        walls += sample.walls_ms
        probes += sample.probes
    idle = [0.0] * max(0, probes - len(stalls))
    stalls, walls = sorted(idle + stalls), sorted(idle + walls)
    return Lag(
        p99=percentile(stalls, 0.99),
        max=max(stalls, default=0.0),
        wall_p99=percentile(walls, 0.99),
        wall_max=max(walls, default=0.0),
    )
