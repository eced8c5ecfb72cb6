"""Collects a benchmark's measurements into a table.

A benchmark repeats each measurement in several rounds. A cell shows the median of its rounds and
their range, such as `45.1 ms (38.2 to 77.4)`.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median

from tests.rig.results import Table


@dataclass(slots=True)
class Samples:
    """The values of each table cell, one per round. Rows and columns appear in the order added."""

    notes: list[str] = field(default_factory=list)
    """Sentences for the table's caption."""
    _values: dict[tuple[str, str], list[float]] = field(default_factory=dict)
    _texts: dict[tuple[str, str], str] = field(default_factory=dict)
    _units: dict[tuple[str, str], str] = field(default_factory=dict)

    def add(self, row: str, column: str, value: float, unit: str = "") -> None:
        """Record one round's value. A cell in `s` is shown in `ms` if its median is below 1."""
        self._values.setdefault((row, column), []).append(value)
        self._units[row, column] = unit

    def set_text(self, row: str, column: str, text: str) -> None:
        """Fill a cell that is not measured."""
        self._values[row, column] = []
        self._texts[row, column] = text

    def update(self, other: Samples) -> None:
        """Take over the cells and notes of `other`."""
        self.notes += other.notes
        self._values |= other._values
        self._texts |= other._texts
        self._units |= other._units

    def to_table(self, heading: str = "") -> Table:
        """Return the table, with `heading` above the row labels."""
        rows = dict.fromkeys(row for row, _ in self._values)
        columns = dict.fromkeys(column for _, column in self._values)
        lines = [self._format_row(row, columns) for row in rows]
        return Table(head=[heading, *columns], lines=lines)

    def _format_row(self, row: str, columns: Iterable[str]) -> list[str]:
        return [row, *(self._format_cell(row, column) for column in columns)]

    def _format_cell(self, row: str, column: str) -> str:
        if not self._values.get((row, column)):
            return self._texts.get((row, column), "")
        return _format_median_and_range(self._values[row, column], self._units[row, column])


def _format_median_and_range(values: list[float], unit: str) -> str:
    """Format a cell. The range is omitted if both of its ends round to the same text."""
    if unit == "s" and 0 < median(values) < 1:
        values, unit = [value * 1e3 for value in values], "ms"
    low, high = _format_number(min(values)), _format_number(max(values))
    text = f"{_format_number(median(values))} {unit}".rstrip()
    return text if low == high else f"{text} ({low} to {high})"


def _format_number(value: float) -> str:
    """Show three significant digits, or the whole number from 100 up."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
