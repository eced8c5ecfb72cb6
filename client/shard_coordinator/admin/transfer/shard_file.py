"""Reads and writes lists of shards as CSV or JSON lines. What is written reads back exactly."""

import contextlib
import csv
import io
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from shard_coordinator._support.parsing.keys import KEY_BYTES_MAX, is_valid_key
from shard_coordinator._support.parsing.text import MARK_PROBLEM, find_marked
from shard_coordinator._support.parsing.values import parse_boolean
from shard_coordinator.admin.transfer import cells
from shard_coordinator.admin.transfer.records import ShardRecord
from shard_coordinator.admin.transfer.sheet import column_name, parse_sheet
from shard_coordinator.errors import BadFile

BASIC_COLUMNS: Final = ("key", "executor", "load", "pinned")
COLUMNS: Final = (
    *BASIC_COLUMNS,
    "pinned_to",
    "pin_reason",
    "pinned_until",
    "parked",
    "park_reason",
    "parked_until",
    "asleep_until",
)

# The API's limits, checked here so that an error can name the row.
_REASON_CHARS_MAX: Final = 1024
_LOAD_MAX: Final = 1e12
_EXECUTOR: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}")

_TICKS: Final = ("x", "X")
_MISSING: Final = frozenset({"", "-", "NULL", "null", "None", "N/A", "n/a", "NA", "#N/A", "\\N"})

_REASONS: Final = ("pin_reason", "park_reason")
_DETAILS: Final = {
    "pinned": ("pin_reason", "pinned_until"),
    "parked": ("park_reason", "parked_until"),
}

_Fields = Mapping[str, Any]


def parse_shards(text: str, name: str) -> tuple[list[ShardRecord], list[str]]:
    """Return the shards of a file, and notes on what was skipped. Raises `BadFile`."""
    notes: list[str] = []
    is_json = re.match(r"\s*((#|//|```).*\n\s*)?(\{|\[\s*[{\]]|$)", text)
    records: dict[str, ShardRecord] = {}
    unknown: set[str] = set()
    ignored: dict[tuple[str, str], str] = {}  # by column and flag, the first place
    for place, fields in _json_rows(text, name) if is_json else _csv_rows(text, name, notes):
        try:
            record = _record(fields)
            for detail in _unused_details(fields, record):
                ignored.setdefault(detail, place)
        except ValueError as error:
            raise BadFile(f"{name}, {place}: {error}") from None
        if records.setdefault(record.key, record) is not record:
            raise BadFile(f"{name}, {place}: the key {record.key!r:.60} appears twice; keep one")
        unknown.update(fields.keys() - COLUMNS)
    for (column, flag), place in ignored.items():
        notes.append(f"ignored {column} where {flag} is not true, first in {place}")
    if unknown:
        notes.append(f"ignored the unknown columns {', '.join(sorted(unknown))}")
    if not records:
        notes.append("the file lists no shards")
    return list(records.values()), notes


def _csv_rows(text: str, name: str, notes: list[str]) -> Iterator[tuple[str, _Fields]]:
    sheet = parse_sheet(text, name)
    notes += sheet.notes
    for row in sheet.rows:
        fields: dict[str, Any] = {column: sheet.text(row, column) for column in sheet.columns}
        for column in fields.keys() & COLUMNS[1:]:
            if column not in _REASONS and sheet.cell(row, column).strip() in _MISSING:
                fields[column] = None
        if fields.get("load") is not None:
            fields["load"] = sheet.number(row, "load")
        yield f"row {row.number}", fields


def _json_rows(text: str, name: str) -> Iterator[tuple[str, _Fields]]:
    place = "line 1"
    try:
        lines: Iterable[str] = io.StringIO(text, newline=None)
        unit = "line"
        if text.lstrip().startswith("["):
            items = msgspec.json.decode(text, type=list[msgspec.Raw])
            lines, unit = (bytes(item).decode() for item in items), "item"
        for number, line in enumerate(lines, 1):
            place = f"{unit} {number}"
            if find_marked([line]):
                raise BadFile(f"{name}, {place}: the line {MARK_PROBLEM}")
            if line.strip():
                item = msgspec.json.decode(line, type=dict[str, Any])
                yield place, {k if k in COLUMNS else column_name(k): v for k, v in item.items()}
    except (msgspec.MsgspecError, RecursionError) as error:
        raise BadFile(f"{name}, {place}: {error}; write one JSON object per line") from None


def _record(fields: _Fields) -> ShardRecord:
    key = _text(fields, "key")
    if not is_valid_key(key):
        raise ValueError(
            f"the key {key!r:.60} must be 1 to {KEY_BYTES_MAX} bytes without control characters"
        )
    executor, pin = _executor(fields, "executor"), _executor(fields, "pinned_to")
    is_pinned = _flag(fields, "pinned")
    if is_pinned is not None:
        pin = (pin or executor) if is_pinned else ""
        if pin is None:
            raise ValueError(f"{key!r:.60} is pinned, so it needs an executor")
    is_parked, parked_until_ms = _flag(fields, "parked"), _time_ms(fields, "parked_until")
    return ShardRecord(
        key=key,
        executor=executor,
        load=_load(fields.get("load")),
        pin=pin,
        pin_reason=_text(fields, "pin_reason"),
        pin_until_ms=_time_ms(fields, "pinned_until"),
        parked=_text(fields, "park_reason") if is_parked else None,
        parked_until_ms=parked_until_ms if is_parked else None,
        asleep_until_ms=_time_ms(fields, "asleep_until"),
    )


def _unused_details(fields: _Fields, record: ShardRecord) -> Iterator[tuple[str, str]]:
    """Yield each filled column of a pin or park that the row does not set, with its flag.

    An operator who clears the flag in an export often leaves its reason. A row without the flag's
    column, however, most likely means to pin or park, so that raises ValueError.
    """
    for flag, is_set in (("pinned", bool(record.pin)), ("parked", record.parked is not None)):
        for column in () if is_set else _DETAILS[flag]:
            if _text(fields, column).strip() in _MISSING:
                continue
            if flag not in fields:
                raise ValueError(
                    f"{record.key!r:.60} has a {column}, but is not {flag}: set {flag} to true,"
                    f" or leave {column} empty"
                )
            yield column, flag


def _text(fields: _Fields, column: str) -> str:
    value = fields.get(column)
    if value is None:
        return ""
    if type(value) not in (str, int):
        raise ValueError(f"the {column} must be text, not {value!r:.60}")
    if column != "key" and len(str(value)) > _REASON_CHARS_MAX:
        raise ValueError(f"the {column} is longer than {_REASON_CHARS_MAX} characters")
    return str(value)


def _executor(fields: _Fields, column: str) -> str | None:
    name = _text(fields, column)
    if name and not _EXECUTOR.fullmatch(name):
        raise ValueError(
            f"{name!r:.60} is not an executor name: use up to 128 letters, digits and ._:@-"
        )
    return name or None


def _flag(fields: _Fields, column: str) -> bool | None:
    value = fields.get(column)
    if value in (None, ""):
        return None
    flag = value in _TICKS or parse_boolean(str(value))
    if flag is None:
        raise ValueError(f"{column} must be true or false, not {value!r:.60}")
    return flag


def _load(value: object) -> float | None:
    if value in (None, ""):
        return None
    with contextlib.suppress(ValueError):
        if 0.0 <= (load := float(str(value))) <= _LOAD_MAX:
            return load
    raise ValueError(f"the load must be a number from 0 to {_LOAD_MAX:g}, not {value!r:.60}")


def _time_ms(fields: _Fields, column: str) -> int | None:
    if not (text := _text(fields, column)):
        return None
    with contextlib.suppress(ValueError):
        if (at := datetime.fromisoformat(text)).tzinfo is not None:
            return max(0, round(at.timestamp() * 1000))
    raise ValueError(f"{column} must be a time like 2030-01-31T12:00:00Z, not {text!r:.60}")


def _time_text(at_ms: int | None) -> str | None:
    return None if at_ms is None else datetime.fromtimestamp(at_ms / 1000, UTC).isoformat()


def file_fields(record: ShardRecord) -> dict[str, Any]:
    """A shard's values by column. Beyond the basic columns, only those in use are included."""
    extra = {
        "pinned_to": record.pin != record.executor and record.pin,
        "pin_reason": record.pin_reason,
        "pinned_until": _time_text(record.pin_until_ms),
        "parked": record.parked is not None,
        "park_reason": record.parked,
        "parked_until": _time_text(record.parked_until_ms),
        "asleep_until": _time_text(record.asleep_until_ms),
    }
    basic = (record.key, record.executor, record.load, bool(record.pin))
    return dict(zip(BASIC_COLUMNS, basic, strict=True)) | {k: v for k, v in extra.items() if v}


def to_json_lines(records: Sequence[ShardRecord]) -> bytes:
    """Encode shards with one object per line."""
    return msgspec.json.Encoder().encode_lines(map(file_fields, records))


def to_csv(records: Sequence[ShardRecord], *, has_header: bool = True) -> bytes:
    """Encode shards so that a spreadsheet neither evaluates nor converts their text."""
    used = {*BASIC_COLUMNS, *(column for record in records for column in file_fields(record))}
    columns = [column for column in COLUMNS if column in used]
    out = io.StringIO()
    plain = csv.writer(out, lineterminator="\n")
    quoted = csv.writer(out, lineterminator="\n", quoting=csv.QUOTE_ALL)
    if has_header:
        plain.writerow(columns)
    for fields in map(file_fields, records):
        row = [_cell(fields.get(column)) for column in columns]
        # Spreadsheets also split at these characters.
        (quoted if re.search("[;\t\r]", "".join(row)) else plain).writerow(row)
    text = out.getvalue()
    # Without a byte order mark, Excel reads UTF-8 as a legacy encoding.
    return text.encode("utf-8-sig" if has_header and not text.isascii() else "utf-8")


def _cell(value: object) -> str:
    if isinstance(value, str):
        return cells.escape(value)
    return "" if value is None else str(value).lower()
