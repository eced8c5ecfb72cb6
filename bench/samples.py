"""Collects a benchmark's measurements, and shows each as a median with its range."""

from dataclasses import dataclass, field
from statistics import median

from tests.rig.results import Table


@dataclass(slots=True)
class Samples:
    """The values of each table cell, one per round. Rows and columns keep their order."""

    _values: dict[tuple[str, str], list[float]] = field(default_factory=dict)
    _units: dict[tuple[str, str], str] = field(default_factory=dict)

    def add(self, row: str, column: str, value: float, unit: str = "") -> None:
        """Record one round's value. Short times in the unit `s` are shown in milliseconds."""
        self._values.setdefault((row, column), []).append(value)
        self._units[row, column] = unit

    def table(self, corner: str = "") -> Table:
        """Return the table, with `corner` as the heading of the row labels."""
        rows = dict.fromkeys(row for row, _ in self._values)
        columns = dict.fromkeys(column for _, column in self._values)
        lines = [[row, *(self._cell((row, column)) for column in columns)] for row in rows]
        return Table([corner, *columns], lines)

    def _cell(self, cell: tuple[str, str]) -> str:
        return format_range(self._values[cell], self._units[cell]) if cell in self._values else ""


def format_range(values: list[float], unit: str) -> str:
    """Return text such as `45.1 ms (38.2 to 77.4)`. The range is omitted if its ends look alike."""
    if unit == "s" and 0 < median(values) < 1:
        values, unit = [value * 1e3 for value in values], "ms"
    low, middle, high = (_format(pick(values)) for pick in (min, median, max))
    text = f"{middle} {unit}".rstrip()
    return text if low == high else f"{text} ({low} to {high})"


def _format(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
