"""Formats and prints the measurements of benchmarks and long-running tests."""

import json
import math
import sys
from collections.abc import Iterable
from dataclasses import asdict, dataclass


@dataclass(frozen=True, slots=True)
class Measurement:
    """One measurement."""

    name: str
    value: float
    unit: str


@dataclass(frozen=True, slots=True)
class Table:
    """Column titles, and the cells of each line."""

    head: list[str]
    lines: list[list[str]]

    def markdown(self) -> str:
        """Render as Markdown with a leading newline."""
        every = [self.head, ["---"] * len(self.head), *self.lines]
        return "".join(f"\n| {' | '.join(cells)} |" for cells in every)


def percentile(ordered: list[float], share: float) -> float:
    """Return the quantile `share` of sorted values; NaN if there are none."""
    if not ordered:
        return math.nan
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def print_measurements(
    rows: Iterable[Measurement], summary: dict[str, object], *, as_json: bool
) -> None:
    """Print the rows and then the summary to stdout, as JSON lines or as text."""
    if as_json:
        print(*map(json.dumps, [*map(asdict, rows), summary]), sep="\n")
        return
    for row in rows:
        print(f"{row.name:34} {row.value:12,.4g} {row.unit}")
    print("  ".join(f"{key}={value}" for key, value in summary.items()))


def print_progress(text: str) -> None:
    """Print a progress line to stderr."""
    print(text, file=sys.stderr, flush=True)
