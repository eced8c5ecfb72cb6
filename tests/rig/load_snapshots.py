"""Reads shard load snapshots from CSV files and chooses executor counts for them."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import fsum
from pathlib import Path
from typing import Final

from shard_coordinator.transfer.sheet import NoHeaderError, Sheet, read_sheet

SUFFIXES: Final = (".csv", ".csv.gz")

COUNTS_BY_SIZE: Final = (
    (100, 6),
    (500, 10),
    (1_000, 12),
    (2_000, 20),
    (3_000, 30),
    (5_000, 40),
    (50_000, 64),
)
"""Executor counts by upper limit on shards. As in production fleets, an executor has tens of shards
in a small fleet and hundreds in a large one."""
COUNT_LARGE: Final = 100
"""The executor count for 50,000 shards or more."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Load by shard key."""

    name: str
    loads: Mapping[str, float]

    @property
    def total(self) -> float:
        """The load of all shards."""
        return fsum(self.loads.values())


def read_folder(folder: Path) -> Iterator[Snapshot]:
    """Read every file with the columns `key,load` in name order, skipping other files."""
    for path in sorted(folder.iterdir()):
        if not path.name.lower().endswith(SUFFIXES):
            continue
        try:
            sheet = read_sheet(path, required=("load",))
        except NoHeaderError:
            continue
        yield _snapshot(sheet)


def read_snapshot(path: Path) -> Snapshot:
    """Read one file. A negative or non-numeric load raises rather than counting as zero."""
    return _snapshot(read_sheet(path, required=("load",)))


def _snapshot(sheet: Sheet) -> Snapshot:
    loads = {sheet.text(row, "key"): sheet.number(row, "load") for row in sheet.rows}
    return Snapshot(sheet.name.removesuffix(".gz").removesuffix(".csv"), loads)


def executor_counts(snapshot: Snapshot) -> tuple[int, ...]:
    """Return two executor counts: one based on size, and one at which no shard dominates.

    A shard dominates if it exceeds the mean executor load, which makes an even balance impossible.
    If none dominates at the first count, the second is half of the first.
    """
    first = count_by_size(len(snapshot.loads))
    second = min(first, count_without_dominant(snapshot))
    return (first, first // 2 if second == first else second)


def count_by_size(shards: int) -> int:
    """Return the executor count for this many shards."""
    return next((count for limit, count in COUNTS_BY_SIZE if shards < limit), COUNT_LARGE)


def count_without_dominant(snapshot: Snapshot) -> int:
    """Return the largest count at which no shard exceeds the mean executor load; at least two."""
    heaviest = max(snapshot.loads.values(), default=0.0)
    return max(2, int(snapshot.total / heaviest)) if heaviest > 0.0 else COUNT_LARGE
