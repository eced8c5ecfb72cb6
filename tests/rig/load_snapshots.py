"""Reads load snapshots, and chooses how many executors to balance each of them on.

A *load snapshot* is a CSV file that gives each shard one load. It is unrelated to Raft's snapshots.
The balance benchmark and the tests of the planner and of simulated fleets take their loads from
such files. A `Sheet` is the kit's parsed form of a CSV file.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import fsum
from pathlib import Path
from typing import Final

from shard_coordinator.admin.transfer.sheet import NoHeaderError, Sheet, parse_sheet, read_text

SUFFIXES: Final = (".csv", ".csv.gz")

EXECUTORS_BELOW_SHARD_COUNT: Final = {
    100: 6,
    500: 10,
    1_000: 12,
    2_000: 20,
    3_000: 30,
    5_000: 40,
    50_000: 64,
}
"""A snapshot with fewer than 100 shards gets 6 executors, and so on. As in production fleets, an
executor has tens of shards in a small fleet and hundreds in a large one."""
EXECUTORS_MAX: Final = 100
"""The executor count for 50,000 shards or more."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Load by shard key."""

    name: str
    loads: Mapping[str, float]

    @property
    def total_load(self) -> float:
        """The load of all shards."""
        return fsum(self.loads.values())


def read_sheet(path: Path, required: tuple[str, ...] = ()) -> Sheet:
    """Read a plain or gzipped CSV file."""
    with path.open("rb") as file:
        return parse_sheet(read_text(file, path.name), path.name, required)


def read_snapshots_in(folder: Path) -> Iterator[Snapshot]:
    """Read every file with the columns `key,load` in name order, skipping other files."""
    for path in sorted(folder.iterdir()):
        if not path.name.lower().endswith(SUFFIXES):
            continue
        try:
            sheet = read_sheet(path, required=("load",))
        except NoHeaderError:
            continue
        yield _parse_snapshot(sheet)


def read_snapshot(path: Path) -> Snapshot:
    """Read one file. A negative or non-numeric load raises rather than counting as zero."""
    return _parse_snapshot(read_sheet(path, required=("load",)))


def _parse_snapshot(sheet: Sheet) -> Snapshot:
    loads = {sheet.text(row, "key"): sheet.number(row, "load") for row in sheet.rows}
    return Snapshot(sheet.name.removesuffix(".gz").removesuffix(".csv"), loads)


def choose_executor_counts(snapshot: Snapshot) -> tuple[int, int]:
    """Return two executor counts: the usual one for this many shards, and a smaller one.

    A shard *dominates* if it exceeds the mean executor load, which makes an even balance
    impossible. If one does, the smaller count is the largest at which none does. Otherwise it is
    half of the usual count.
    """
    usual = _usual_executor_count(len(snapshot.loads))
    without_dominant = _most_executors_without_a_dominant_shard(snapshot)
    smaller = without_dominant if without_dominant < usual else usual // 2
    return usual, smaller


def _usual_executor_count(shard_count: int) -> int:
    for shard_limit, executor_count in EXECUTORS_BELOW_SHARD_COUNT.items():
        if shard_count < shard_limit:
            return executor_count
    return EXECUTORS_MAX


def _most_executors_without_a_dominant_shard(snapshot: Snapshot) -> int:
    """The result is at least 2, because one executor leaves nothing to balance."""
    heaviest = max(snapshot.loads.values(), default=0.0)
    return max(2, int(snapshot.total_load / heaviest)) if heaviest > 0.0 else EXECUTORS_MAX
