"""Converts between values and the text of spreadsheet cells."""

import re
from collections.abc import Iterable
from decimal import Decimal
from math import isfinite
from typing import Final

TOTAL: Final = re.compile(r"(?:(?:grand |sub ?-?)?totals?|sum|summe|gesamt):?", re.IGNORECASE)
"""The labels of rows that sum up other rows."""

# Spreadsheets show longer integers in scientific notation, and save them that way.
_SHORT_INTEGER: Final = re.compile(r"0|[1-9][0-9]{0,10}")
_MONTH: Final = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]{0,6}"
_CONVERTED: Final = re.compile(
    rf"[^\w/].*|.*\s|true|false|null|none|na|key|{TOTAL.pattern}"  # formulas, padding, keywords
    r"|\d[-+\d\s.,:/%$€£etz]*(?:[ap]m?)?"  # numbers, dates and times
    rf"|\d+[-\s./]*{_MONTH}[-\d\s.,/]*|{_MONTH}[-\s./]*\d[-\d\s.,/]*",
    re.IGNORECASE | re.DOTALL,
)
_TEXT_FORMULA: Final = re.compile(r'="([^"]*)"')
_NUMBERS: Final = {
    mark: re.compile(
        rf"\+?(?P<whole>[0-9]*|[1-9][0-9]{{0,2}}(?:[{group}][0-9]{{2,3}})*[{group}][0-9]{{3}})"
        rf"(?:[{mark}](?P<fraction>[0-9]*))?(?P<exponent>[eE][-+]?[0-9]{{1,3}})?\s?(?P<percent>%?)"
    )
    for mark, group in ((".", r",\s'\u2019"), (",", r".\s'\u2019"))
}


def escape(text: str) -> str:
    """Put an apostrophe before text that a spreadsheet would evaluate or convert."""
    return f"'{text}" if _needs_escape(text) else text


def unescape(cell: str) -> str:
    """Return the text of a cell without padding. This reverses `escape`."""
    cell = cell.lstrip()
    if cell.startswith("'") and _needs_escape(cell[1:]):
        return cell[1:]
    formula = _TEXT_FORMULA.fullmatch(cell.rstrip())
    return cell.rstrip() if formula is None else formula[1]


def _needs_escape(text: str) -> bool:
    text = text.lstrip("'")
    return bool(_CONVERTED.fullmatch(text)) and not _SHORT_INTEGER.fullmatch(text)


def decimal_mark(cells: Iterable[str]) -> str | None:
    """The decimal mark of the first number that can be read in only one way."""
    for cell in cells:
        if "." in cell or "," in cell:
            marks = [mark for mark in _NUMBERS if _read_number(cell, mark) is not None]
            if len(marks) == 1:
                return marks[0]
    return None


def number(cell: str, mark: str | None) -> float:
    """Read a finite number that is not negative. Raises ValueError with the reason."""
    values = {v for m in mark or _NUMBERS if (v := _read_number(cell, m)) is not None}
    if not values:
        raise ValueError(f"must be a number of at least 0, such as 0{mark or '.'}25")
    if len(values) > 1:
        raise ValueError(
            f"could mean {min(values):g} or {max(values):g}:"
            " remove the thousands separator, or add a decimal place"
        )
    return values.pop()


def _read_number(cell: str, mark: str) -> float | None:
    match = _NUMBERS[mark].fullmatch(cell.strip().removeprefix("'"))
    if match is None or not (match["whole"] or match["fraction"]):
        return None
    whole = "".join(filter(str.isdigit, match["whole"]))
    text = f"{whole}.{match['fraction'] or ''}{match['exponent'] or ''}"
    value = float(Decimal(text) / 100 if match["percent"] else text)
    return value if isfinite(value) else None
