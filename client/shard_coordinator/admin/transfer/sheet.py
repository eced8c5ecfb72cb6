"""Reads CSV files with a `key` column, as people type them and spreadsheets save them.

Anything ambiguous raises `BadFile` with the row.
"""

import csv
import gzip
import io
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from math import fsum, isclose
from typing import BinaryIO, Final, NamedTuple

from shard_coordinator._support.parsing.keys import BORDER_LINES_MAX, find_table_line
from shard_coordinator._support.parsing.text import MARK_PROBLEM, decode_text, find_marked, line_of
from shard_coordinator.admin.transfer import cells
from shard_coordinator.errors import BadFile

BYTES_MAX: Final = 1 << 30
HEADER_ROWS_MAX: Final = 30
"""The header must be among this many first rows. Those above it are titles."""
_ALIASES: Final = {"shard": "key", "shard_key": "key", "owner": "executor"}
_ROUNDED: Final = re.compile(r"[0-9](?:[.,][0-9]+)?E\+[0-9]+")


class NoHeaderError(BadFile):
    """The file lacks `key` or another required column."""


class Row(NamedTuple):
    """The cells of a row, and its number as a spreadsheet shows it."""

    number: int
    cells: list[str]


@dataclass(slots=True)
class Sheet:
    """The data rows of a file. Column names are in lower case, with underscores."""

    name: str
    columns: dict[str, int]
    delimiter: str
    rows: list[Row] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """What was skipped, for the user to check."""
    _marks: dict[str, str | None] = field(default_factory=dict)

    def cell(self, row: Row, column: str) -> str:
        """A cell as it was written, or "" if it is missing."""
        index = self.columns.get(column, len(row.cells))
        return row.cells[index] if index < len(row.cells) else ""

    def text(self, row: Row, column: str) -> str:
        """The text of a cell."""
        cell = self.cell(row, column)
        return cell and cells.unescape(cell)

    def number(self, row: Row, column: str) -> float:
        """The number in a cell. The whole column determines the decimal mark."""
        if column not in self._marks:
            self._marks[column] = cells.decimal_mark(self.cell(r, column) for r in self.rows)
        cell, mark = self.cell(row, column), self._marks[column]
        if mark is None and self.delimiter == "," and "," not in cell:
            mark = "."
        try:
            return cells.number(cell, mark)
        except ValueError as error:
            key = self.text(row, "key")
            raise self.error(row, f"the {column} {cell!r:.60} of {key!r:.60} {error}") from None

    def error(self, row: Row, message: str) -> BadFile:
        """An error that names the row."""
        return BadFile(f"{self.name}, row {row.number}: {message}")


def read_text(file: BinaryIO, name: str) -> str:
    """Decompress and decode a file."""
    data = file.read(BYTES_MAX + 1)
    if data.startswith(b"\x1f\x8b"):
        try:
            data = gzip.GzipFile(fileobj=io.BytesIO(data)).read(BYTES_MAX + 1)
        except (OSError, EOFError, zlib.error) as error:
            raise BadFile(f"{name} is a damaged gzip file: {error}") from None
    if len(data) > BYTES_MAX:
        raise BadFile(f"{name} is larger than 1 GiB: split it")
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise BadFile(f'{name} is a workbook or an archive: save it as "CSV UTF-8"')
    try:
        return decode_text(data).removesuffix("\x1a")
    except UnicodeDecodeError as error:
        advice = 'not valid UTF-8; save it as "CSV UTF-8"'
        raise BadFile(f"{name}, row {line_of(error)}: {advice}") from None


def column_name(text: str) -> str:
    """Normalize a header cell: `Load (cores)` becomes `load`."""
    return "_".join(re.findall(r"[^\W_]+", re.split(r"[(\[]", text)[0].lower()))


def parse_sheet(text: str, name: str, required: tuple[str, ...] = ()) -> Sheet:
    """Parse CSV text, skipping titles, empty rows, repeated headers and totals."""
    csv.field_size_limit(max(csv.field_size_limit(), len(text)))
    lines = io.StringIO(text, newline="")
    sheet, header = _find_header(lines, name)
    if missing := set(required).difference(sheet.columns):
        raise NoHeaderError(f"{name}, row {header.number}: no `{min(missing)}` column")
    previous = header.number
    for row in _rows(lines, sheet, header.number + 1):
        # A joined file begins in the first column. A key that really has a mark is escaped.
        if find_marked([*row.cells[:1], sheet.cell(row, "key")]):
            raise sheet.error(row, f"a cell {MARK_PROBLEM}")
        filled = sum(bool(cell.strip()) for cell in row.cells)
        if not filled or row.cells == header.cells:
            continue
        if any(cell.strip() for cell in row.cells[len(header.cells) :]):
            advice = f"quote values that contain {sheet.delimiter!r}"
            raise sheet.error(row, f"more cells than the header has; {advice}")
        key = sheet.cell(row, "key").strip()
        is_apart = row.number > previous + 1 or len(row.cells) < len(header.cells)
        if filled == 1 and (
            key.startswith(("#", "```")) or (is_apart and re.search(r"[\s,;]", key))
        ):
            raise sheet.error(row, f"{key!r:.60} looks like a note, not a shard; delete the row")
        sheet.rows.append(row)
        previous = row.number
    sheet.rows = [row for row in sheet.rows if not _is_total(sheet, row)]
    _check_no_table_lines(sheet)
    _check_keys(sheet)
    return sheet


def _find_header(lines: Iterator[str], name: str) -> tuple[Sheet, Row]:
    for number, line in enumerate(islice(lines, HEADER_ROWS_MAX), 1):
        splits = {d: next(csv.reader([line], delimiter=d, skipinitialspace=True)) for d in ",;\t|"}
        for delimiter in sorted(splits, key=lambda d: -len(splits[d])):
            header = Row(number, splits[delimiter])
            given = [column_name(cell) for cell in header.cells]
            names = [n if _ALIASES.get(n) in given else _ALIASES.get(n, n) for n in given]
            if "key" not in names:
                continue
            sheet = Sheet(name, {n: index for index, n in enumerate(names) if n}, delimiter)
            for column in sheet.columns:
                if names.count(column) > 1:
                    raise sheet.error(header, f"the column {column!r} appears twice")
            return sheet, header
    raise NoHeaderError(f"{name}, row 1: no `key` column; add a header such as key,executor,load")


def _rows(lines: Iterator[str], sheet: Sheet, number: int) -> Iterator[Row]:
    try:
        for row in csv.reader(lines, delimiter=sheet.delimiter, skipinitialspace=True, strict=True):
            yield Row(number, row)
            number += 1
    except csv.Error as error:
        raise sheet.error(Row(number, []), f"{error}; check the quotes") from None


def _is_total(sheet: Sheet, row: Row) -> bool:
    """Whether a row sums up the others. Raises if it could also be a shard."""
    label = sheet.cell(row, "key").strip()
    if not cells.TOTAL.fullmatch(label) or sheet.text(row, "executor"):
        return False
    if label.islower() and row is not sheet.rows[-1]:
        return False
    if sheet.text(row, "load"):
        others = (other for other in sheet.rows if other is not row and sheet.text(other, "load"))
        total = fsum(sheet.number(other, "load") for other in others)
        if isclose(total, sheet.number(row, "load"), rel_tol=0.005):  # cells may be rounded
            sheet.notes.append(f"skipped the total in row {row.number}")
            return True
    raise sheet.error(
        row, f"{label} looks like a total; delete the row, or write '{label} if it is a shard"
    )


def _check_no_table_lines(sheet: Sheet) -> None:
    """Refuse the border and the row count that a database's client prints around its rows."""
    rows = sheet.rows[:BORDER_LINES_MAX] + sheet.rows[-1:]
    lines = [" ".join(row.cells).strip() for row in rows]
    if line := find_table_line(lines):
        advice = "delete the row, or export CSV, as with `psql --csv`"
        message = f"{line!r:.60} is a table's border or row count, not a shard; {advice}"
        raise sheet.error(rows[lines.index(line)], message)


def _check_keys(sheet: Sheet) -> None:
    seen: dict[str, int] = {}
    for row in sheet.rows:
        key = sheet.text(row, "key")
        if not key:
            raise sheet.error(row, "the key is empty; fill it in or delete the row")
        if _ROUNDED.fullmatch(sheet.cell(row, "key").strip()):
            raise sheet.error(row, f"a spreadsheet rounded the key {key}; format keys as text")
        if seen.setdefault(key, row.number) != row.number:
            raise sheet.error(row, f"the key {key!r:.60} is also in row {seen[key]}; keep one")
