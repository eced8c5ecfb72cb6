"""Reads per-shard load time series from CSV.

The columns are `key`, optionally `mean_ms`, and `cells_every_hour` or `cells_every_minute`. Cells
are `t:count` joined by spaces. Steps without a cell are zero.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from shard_coordinator.transfer.sheet import read_sheet

STEPS_S: Final = {"cells_every_hour": 3600.0, "cells_every_minute": 60.0}
WINDOWS_S: Final = {3600.0: 86_400.0, 60.0: 3600.0}
"""The comparison window: a day of hourly steps or an hour of minute steps. A shorter window would
measure noise, and a longer one would hide overload."""


@dataclass(frozen=True, slots=True)
class Series:
    """Load by shard in each step."""

    name: str
    step_s: float
    steps: tuple[Mapping[str, float], ...]
    keys: tuple[str, ...]

    @property
    def window(self) -> int:
        """Steps over which executors are compared."""
        return round(WINDOWS_S[self.step_s] / self.step_s)


def read_series(path: Path, *, is_weighed: bool = False) -> Series:
    """Read a series. If weighted, each call counts as its mean duration in seconds."""
    cells: dict[int, dict[str, float]] = {}
    keys = []
    sheet = read_sheet(path, required=("mean_ms",) if is_weighed else ())
    column = next((name for name in STEPS_S if name in sheet.columns), "")
    if not column:
        raise ValueError(f"{path.name} has none of the columns {', '.join(STEPS_S)}")
    for row in sheet.rows:
        key = sheet.text(row, "key")
        keys.append(key)
        weight = sheet.number(row, "mean_ms") / 1000.0 if is_weighed else 1.0
        for cell in sheet.text(row, column).split():
            step, _, count = cell.partition(":")
            try:
                cells.setdefault(int(step), {})[key] = float(count) * weight
            except ValueError:
                raise sheet.error(row, f"{cell!r} is not of the form step:count") from None
    steps = tuple(cells.get(at, {}) for at in range(max(cells, default=-1) + 1))
    name = path.name.removesuffix(".gz").removesuffix(".csv")
    return Series(name, STEPS_S[column], steps, tuple(sorted(keys)))
