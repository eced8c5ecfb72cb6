"""Formats and prints the measurements of benchmarks and long-running tests."""

import json
import math
import sys
from collections.abc import Iterable
from dataclasses import asdict, dataclass


@dataclass(frozen=True, slots=True)
class Measurement:
    """One measured value, with its label and unit."""

    name: str
    value: float
    unit: str


@dataclass(frozen=True, slots=True)
class Table:
    """A benchmark's results as a table: the column titles, and the cells of each line."""

    head: list[str]
    lines: list[list[str]]

    def markdown(self) -> str:
        """Render as Markdown with a leading newline."""
        rows = [self.head, ["---"] * len(self.head), *self.lines]
        return "".join(f"\n| {' | '.join(cells)} |" for cells in rows)


def percentile(sorted_values: list[float], fraction: float) -> float:
    """Return the value at this fraction, such as 0.99, of the list; NaN if it is empty."""
    if not sorted_values:
        return math.nan
    return sorted_values[min(len(sorted_values) - 1, int(fraction * len(sorted_values)))]


def print_measurements(
    measurements: Iterable[Measurement], summary: dict[str, object], *, as_json: bool
) -> None:
    """Print the measurements and then the summary to stdout, as JSON lines or as text."""
    if as_json:
        for measurement in measurements:
            print(json.dumps(asdict(measurement)))
        print(json.dumps(summary))
        return
    for measurement in measurements:
        print(f"{measurement.name:34} {measurement.value:12,.4g} {measurement.unit}")
    print("  ".join(f"{key}={value}" for key, value in summary.items()))


def print_progress(text: str) -> None:
    """Print a progress line to stderr."""
    print(text, file=sys.stderr, flush=True)
