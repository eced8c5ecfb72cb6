"""Formats API responses as tables, names or JSON lines."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import starmap
from operator import itemgetter
from typing import Any, Final, Literal

import msgspec
from rich.cells import cell_len, set_cell_size

from shard_coordinator.cli import request_tables
from shard_coordinator.cli.errors import printable

Format = Literal["table", "wide", "json", "jsonl", "name"]
FORMATS: Final = ("table", "wide", "json", "jsonl", "name")
_EMPTY: Final = "-"
_GAP: Final = "  "
_ERROR_CHARS_MAX: Final = 60
_ERROR_CHARS_MIN: Final = 16

Row = Mapping[str, Any]  # one decoded JSON object


@dataclass(frozen=True, slots=True)
class Column:
    """A table column."""

    title: str
    cell: Callable[[Row], object]
    is_wide: bool = False  # shown with `-o wide` only
    needs: str = ""  # shown only if some row has a value in one of these fields


def field_column(field: str, title: str = "", *, wide: bool = False) -> Column:
    """Build a column that shows a field's value."""
    return Column(title or field.upper().replace("_", "-"), lambda row: row.get(field), wide)


@dataclass(frozen=True, slots=True)
class TableLayout:
    """The table layout for one kind of item."""

    field: str  # response field that holds the items
    name: str  # item field printed by `-o name`
    columns: tuple[Column, ...]


def _percent(field: str) -> Callable[[Row], object]:

    def cell(row: Row) -> object:
        value = row.get(field)
        return None if value is None else f"{value:.0%}"

    return cell


def _seconds(field: str) -> Callable[[Row], object]:
    def cell(row: Row) -> object:
        value = row.get(field)
        return None if value is None else f"{value:.1f}s"

    return cell


def _utilisation(row: Row) -> object:
    return _percent("utilisation")(row) if row.get("has_capacity", True) else None


def _owned_utilisation(row: Row) -> object:
    load = row.get("owned_load")
    is_known = load is not None and row.get("utilisation") is not None
    return f"{load / row['capacity']:.0%}" if is_known else None


def _recent(row: Row) -> object:
    return _percent("recent_utilisation")(row) or row.get("recent_load")


def _status(row: Row) -> object:
    flags = [flag for flag in ("silent", "backed_off", "cut_off") if row.get(flag)]
    if row.get("health_error"):
        flags.append("unhealthy")
    return ",".join([row.get("status", ""), *flags])


def _health_error(row: Row) -> object:
    return _shortened(row.get("health_error", ""), _ERROR_CHARS_MAX) or None


def _memory_use(row: Row) -> object:
    if row.get("max_memory") is None:
        return None
    return f"{_format_memory(row['memory'])}/{_format_memory(row['max_memory'])}"


def _format_memory(amount: int) -> str:
    """Abbreviate amounts that are so large that they are probably bytes."""
    if amount < 2**20:
        return str(amount)
    return f"{amount / 2**20:.0f}Mi" if amount < 10 * 2**30 else f"{amount / 2**30:.1f}Gi"


def _count_column(field: str) -> Column:
    """Build a column that appears once any row has a count above zero."""
    return Column(field.upper(), lambda row: row.get(field), needs=field)


def _last_error(row: Row) -> object:
    """The start of the error, unless the shard may run again. `shard show` prints all of it."""
    if row.get("child_error") and row.get("health") == "running":
        return _shortened(row["child_error"], _ERROR_CHARS_MAX)
    is_owner_silent = row.get("state") == "owned" and not row.get("health")
    if not row.get("last_error") or row.get("health") == "running" or is_owner_silent:
        return None
    return _shortened(row["last_error"]["error"], _ERROR_CHARS_MAX)


def _request_error(row: Row) -> object:
    return _shortened((row.get("requests") or {}).get("last_error", ""), _ERROR_CHARS_MAX)


def _has_any(rows: Sequence[Row], fields: list[str]) -> bool:
    return any(row.get(field) for row in rows for field in fields)


def format_age(age_s: float | None) -> str | None:
    """Format a duration in whole seconds or minutes."""
    if age_s is None:
        return None
    return f"{age_s:.0f}s" if age_s < 120 else f"{age_s / 60:.0f}m"


def _traffic_column(title: str, cell: Callable[[Row], object], *, wide: bool = False) -> Column:
    return Column(title, lambda row: row.get("traffic") and cell(row["traffic"]), wide, "traffic")


def _request_column(title: str, cell: Callable[[Row], object]) -> Column:
    return Column(
        title, lambda row: row.get("requests") and cell(row["requests"]), needs="requests"
    )


def _rate(field: str) -> Callable[[Row], object]:
    return lambda row: None if row[field] is None else f"{row[field]:.1f}"


def _mode(row: Row) -> object:
    policy = row.get("policy")
    return policy.get("balancer", {}).get("mode") if isinstance(policy, dict) else None


NAMESPACES: Final = TableLayout(
    "namespaces",
    "namespace",
    (
        field_column("namespace"),
        field_column("kind"),
        field_column("shards"),
        field_column("executors"),
        Column("BALANCER", _mode),
        field_column("policy_version", wide=True),
        field_column("recovering", wide=True),
        field_column("created_at", wide=True),
    ),
)
EXECUTORS: Final = TableLayout(
    "executors",
    "executor",
    (
        field_column("executor"),
        Column("STATUS", _status),
        field_column("host"),
        field_column("address"),
        field_column("shards"),
        field_column("owned_load", "LOAD"),
        Column("USED", _owned_utilisation),
        Column("HEARTBEAT", _seconds("heartbeat_age_s")),
        _count_column("starting"),
        _count_column("failing"),
        _count_column("restarts"),
        _traffic_column("LOCAL/S", _rate("local_per_s")),
        _traffic_column("FORWARDED/S", _rate("forwarded_per_s")),
        _traffic_column("ERRORS/S", _rate("errors_per_s")),
        _traffic_column("KEYS", itemgetter("keys")),
        _traffic_column("UNSAVED", _seconds("unsaved_s")),
        _traffic_column("WAITED", _seconds("wait_s"), wide=True),
        _traffic_column("ERRORS", itemgetter("errors"), wide=True),
        field_column("zone", wide=True),
        field_column("pool", wide=True),
        field_column("memory", wide=True),
        field_column("version", wide=True),
        field_column("capacity", wide=True),
        field_column("drain", wide=True),
        Column("CORDON", lambda row: (row.get("cordon") or {}).get("reason"), is_wide=True),
        field_column("incarnation", wide=True),
        # New columns go last, since scripts count columns.
        Column("RECENT", _recent, needs="load recent_load"),
        Column("MEMORY/CEILING", _memory_use, needs="max_memory"),
        Column("HEALTH-ERROR", _health_error, needs="health_error"),
        *starmap(_request_column, request_tables.FIGURES.items()),
        _request_column("SLOWEST", request_tables.slowest_shard),
        _request_column("MOST-FAILING", request_tables.most_failing_shard),
        _request_column("STREAMS", lambda figures: figures.get("streams") or None),
    ),
)
SHARDS: Final = TableLayout(
    "shards",
    "key",
    (
        field_column("key"),
        field_column("state"),
        field_column("executor"),
        field_column("epoch"),
        field_column("load"),
        field_column("pinned"),
        field_column("next"),
        Column("HEALTH", lambda row: row.get("health"), needs="health"),
        Column("OLDEST-JOB", lambda row: format_age(row.get("oldest_job_s")), needs="oldest_job_s"),
        field_column("host", wide=True),
        Column("WAITS-FOR", lambda row: (row.get("waiting") or {}).get("what"), is_wide=True),
        Column("COOLDOWN", _seconds("cooldown_left_s"), is_wide=True),
        field_column("pinned_until", wide=True),
        field_column("parked", wide=True),
        Column("STRIKES", lambda row: len(row.get("strikes") or ()) or None, is_wide=True),
        field_column("reserved", wide=True),
        field_column("why", wide=True),
        Column("LAST-ERROR", _last_error, needs="last_error child_error"),
        Column("PARKED-UNTIL", lambda row: row.get("parked_until"), needs="parked_until"),
        Column("PARKED-BY", lambda row: row.get("parked_by"), needs="parked_by"),
    ),
)
SHARD_REQUESTS: Final = TableLayout(
    "shards",
    "key",
    (
        *map(field_column, ("key", "executor", "host")),
        *starmap(_request_column, request_tables.FIGURES.items()),
        Column("LAST-ERROR", _request_error, needs="requests"),
    ),
)
DRAINS: Final = TableLayout(
    "drains",
    "id",
    (
        field_column("id"),
        field_column("target"),
        field_column("state"),
        field_column("shards_left", "LEFT"),
        field_column("shards_moved", "MOVED"),
        field_column("shards_waiting", "WAITING", wide=True),
        field_column("result"),
        field_column("shards_lost", "LOST", wide=True),
        field_column("shards_starting", "STARTING", wide=True),
        field_column("shards_failing", "FAILING", wide=True),
        field_column("reason"),
        field_column("by", wide=True),
        field_column("since", wide=True),
        field_column("until", wide=True),
        field_column("finished_at", wide=True),
    ),
)
EVENTS: Final = TableLayout(
    "events",
    "id",
    (
        field_column("at"),
        field_column("kind"),
        field_column("shard"),
        field_column("executor"),
        field_column("target"),
        field_column("host"),
        field_column("count"),
        field_column("cause"),
        field_column("by"),
        field_column("reason"),
        field_column("detail"),
        field_column("epoch", wide=True),
        field_column("id", wide=True),
        field_column("undoes", wide=True),
        Column("UNTIL", lambda row: row.get("until"), needs="until"),
    ),
)
SHARES: Final = TableLayout(
    "executors",
    "executor",
    (
        field_column("executor"),
        field_column("load"),
        Column("USED", _utilisation),
        Column("SHARE", _percent("share")),
        Column("SHARDS", lambda row: row.get("next_shards", row.get("shards"))),
    ),
)
NODES: Final = TableLayout(
    "nodes",
    "node",
    (
        field_column("node"),
        field_column("role"),
        field_column("api"),
        field_column("is_reachable", "REACHABLE"),
        Column("HEARD", _seconds("last_heard_age_s")),
        field_column("has_same_state", "AGREES", wide=True),
        field_column("match_index", wide=True),
        field_column("address", wide=True),
    ),
)


def format_list(
    body: bytes, layout: TableLayout, output: Format, *, has_header: bool, width: int = 0
) -> str:
    """Format the list of items in a response. `width` is that of the terminal, if there is one."""
    rows: list[Row] = msgspec.json.decode(body).get(layout.field, [])
    match output:
        case "jsonl":
            return "\n".join(msgspec.json.encode(row).decode() for row in rows)
        case "name":
            return "\n".join(str(row.get(layout.name, "")) for row in rows)
        case _:
            columns = [
                column
                for column in layout.columns
                if (output == "wide" or not column.is_wide)
                and (not column.needs or _has_any(rows, column.needs.split()))
            ]
            table = [[c.title, *(_format_value(c.cell(row)) for row in rows)] for c in columns]
            if width and output == "table":
                table = _fitted(table, width)
            lines = list(zip(*table, strict=True))
            return align_columns(lines if has_header and rows else lines[1:])


def _fitted(columns: list[list[str]], width: int) -> list[list[str]]:
    """Fit a table with errors into the terminal. Each column starts with its title."""
    errors = next((cells for cells in columns if cells[0] == "LAST-ERROR"), None)
    if errors is None or _width_of(columns) <= width:
        return columns
    others = [
        cells
        for cells in columns
        if cells[0] not in ("EPOCH", "LAST-ERROR") and set(cells[1:]) != {_EMPTY}
    ]
    room = width - _width_of(others) - len(_GAP)
    if room < _ERROR_CHARS_MIN:
        return others
    return [*others, [_shortened(error, room) for error in errors]]


def _width_of(columns: list[list[str]]) -> int:
    return sum(max(map(cell_len, cells)) + len(_GAP) for cells in columns) - len(_GAP)


def _shortened(text: str, width: int) -> str:
    return text if cell_len(text) <= width else set_cell_size(text, width - 3) + "..."


def format_item(
    body: bytes, name: str, output: Format, *, without: Sequence[str] = (), first: str = ""
) -> str:
    """Format a single item. Tables have one line per field, and begin with those in `first`."""
    match output:
        case "jsonl":
            return body.decode()
        case "name":
            return str(msgspec.json.decode(body).get(name, ""))
        case _:
            item: Row = msgspec.json.decode(body)
            visible = {field: value for field, value in item.items() if field not in without}
            lines = _flatten(in_order(visible, first))
            return align_columns([[field, _format_value(value)] for field, value in lines])


def in_order(item: Row, first: str) -> Row:
    """Return the item, beginning with the fields that are named in `first`."""
    return {field: item[field] for field in (*first.split(), *item) if field in item}


def align_columns(rows: Sequence[Sequence[str]]) -> str:
    """Align cells in columns by display width, without trailing spaces."""
    rows = [[printable(cell) for cell in row] for row in rows]
    widths: list[int] = []
    for row in rows:
        widths += [0] * (len(row) - len(widths))
        for index, cell in enumerate(row):
            widths[index] = max(widths[index], cell_len(cell))
    lines = (
        _GAP.join(
            cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=False)
        )
        for row in rows
    )
    return "\n".join(line.rstrip() for line in lines)


def _format_value(value: object) -> str:
    match value:
        case None | "" | []:
            return _EMPTY
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:.4g}"
        case list():
            separator = "; " if isinstance(value[0], dict) else ", "
            return separator.join(_format_value(item) for item in value)
        case dict():
            return (
                ", ".join(f"{key}={_format_value(item)}" for key, item in value.items()) or _EMPTY
            )
        case _:
            return str(value)


def _flatten(item: Row, prefix: str = "") -> Iterable[tuple[str, object]]:
    for field, value in item.items():
        if isinstance(value, dict) and value:
            yield from _flatten(value, f"{prefix}{field}.")
        else:
            yield f"{prefix}{field}", value
