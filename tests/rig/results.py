"""Benchmark result rows: a measurement, compared with a peer from the same run."""

import json
import math
import os
import sys
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace


@dataclass(frozen=True, slots=True)
class Row:
    """One measurement. A `ratio` above 1 means it is better than the peer."""

    name: str
    value: float
    unit: str
    peer: str | None = None
    peer_value: float | None = None
    ratio: float | None = None


@dataclass(frozen=True, slots=True)
class Spread:
    """All samples of one metric, for plotting its distribution."""

    name: str
    unit: str
    samples: tuple[float, ...]
    """Ascending."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table layout for results that are too many to print one per line."""

    head: list[str]
    lines: list[list[str]]

    def markdown(self) -> str:
        """Render as Markdown with a leading newline."""
        every = [self.head, ["---"] * len(self.head), *self.lines]
        return "".join(f"\n| {' | '.join(cells)} |" for cells in every)


def format_value(value: float, unit: str) -> str:
    """Format a value and its unit."""
    figure = f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
    return f"{figure} {unit}".rstrip()


def higher_is_better(name: str, value: float, unit: str, peer: str, peer_value: float) -> Row:
    """Build a row that compares a rate with a peer."""
    return Row(name, value, unit, peer, peer_value, _quotient(value, peer_value))


def lower_is_better(name: str, value: float, unit: str, peer: str, peer_value: float) -> Row:
    """Build a row that compares a duration with a peer."""
    return Row(name, value, unit, peer, peer_value, _quotient(peer_value, value))


def percentile(ordered: list[float], share: float) -> float:
    """Return the quantile `share` of sorted values; NaN if there are none."""
    if not ordered:
        return math.nan
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def machine() -> dict[str, object]:
    """Return the CPU count and load average."""
    return {"cpus": os.cpu_count(), "load_average": round(os.getloadavg()[0], 1)}


def spread(name: str, unit: str, samples: Iterable[float]) -> Spread:
    """Build a `Spread` from unsorted samples."""
    return Spread(name, unit, tuple(sorted(_four_digits(one) for one in samples)))


def publish(
    rows: Iterable[Row],
    summary: dict[str, object],
    *,
    as_json: bool,
    spreads: Iterable[Spread] = (),
) -> None:
    """Print the rows and then the summary to stdout, as JSON lines or a text table.

    Spreads are used for charts and appear only in JSON.
    """
    if as_json:
        for row in rows:
            print(json.dumps(asdict(_rounded(row))))
        for one in spreads:
            print(json.dumps(asdict(one)))
        print(json.dumps(summary))
        return
    for row in rows:
        beside = ""
        if row.peer is not None and row.peer_value is not None and row.ratio is not None:
            beside = f"   {row.peer}: {row.peer_value:,.4g} {row.unit}   ratio {row.ratio:,.3g}"
        print(f"{row.name:34} {row.value:12,.4g} {row.unit:14}{beside}")
    print("  ".join(f"{key}={value}" for key, value in summary.items()))


def progress(text: str) -> None:
    """Print a progress line to stderr."""
    print(text, file=sys.stderr, flush=True)


def _quotient(upper: float, lower: float) -> float:
    return upper / lower if lower > 0.0 else math.nan


def _rounded(row: Row) -> Row:
    return replace(
        row,
        value=_four_digits(row.value),
        peer_value=None if row.peer_value is None else _four_digits(row.peer_value),
        ratio=None if row.ratio is None else _four_digits(row.ratio),
    )


def _four_digits(value: float) -> float:
    return float(f"{value:.4g}")
