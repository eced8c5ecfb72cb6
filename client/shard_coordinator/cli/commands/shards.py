"""`shardctl shard`: inspect, move, pin, park and declare shards."""

import re
import sys
from collections.abc import Awaitable, Callable, Mapping
from itertools import chain
from operator import itemgetter
from typing import Any, Final, Literal

import click
import msgspec

from shard_coordinator import errors
from shard_coordinator._support.parsing.keys import find_table_line
from shard_coordinator._support.parsing.text import MARK_PROBLEM, decode_text, find_marked, line_of
from shard_coordinator.admin.shard_list import each_shard, page_size
from shard_coordinator.cli import failed_stops, field_orders, job_tables, output, request_tables
from shard_coordinator.cli.console import print_data, print_status
from shard_coordinator.cli.prompts import confirm, yes_option
from shard_coordinator.cli.session import Session, command
from shard_coordinator.cli.times import DURATION, TIMESTAMP
from shard_coordinator.cli.waits import (
    wait_assigned,
    wait_deleted,
    wait_moved,
    wait_options,
    wait_parked,
)
from shard_coordinator.network import calls
from shard_coordinator.views import ShardView
from shard_coordinator.wire.hashing import shard_for

HISTORY: Final = output.TableLayout(
    "history",
    "id",
    (
        output.field_column("at", "HISTORY"),
        output.field_column("kind"),
        output.field_column("executor", "FROM"),
        output.field_column("target", "TO"),
        output.field_column("cause"),
        output.field_column("by"),
        output.field_column("reason"),
        output.field_column("detail"),
        output.Column("UNTIL", lambda row: row.get("until"), needs="until"),
    ),
)

LOOKUPS: Final = output.TableLayout(
    "keys", "shard", tuple(map(output.field_column, ("key", "shard", "state", "executor")))
)
WAKES: Final = output.TableLayout(
    "wakes", "key", (output.field_column("key"), output.field_column("asleep_until"))
)
STDIN_BYTES_MAX: Final = 1 << 20  # the node's limit for a list of keys
_NO_FIGURES: Final = (
    "a shard has figures only while it is among the slowest or most failing of its executor"
)
_ERRORS_MAX: Final = 10
_VARIANTS_MAX: Final = 3  # errors with one pattern that are listed apart, as on the dashboard


@click.group()
def shard() -> None:
    """Inspect, move, pin and park shards."""


def _key_options[F: Callable[..., Any]](function: F) -> F:
    """Add the parameters that select a shard."""
    for option in (
        click.option(
            "--shard-key",
            "key_option",
            metavar="KEY",
            help="Alternative to the positional argument.",
        ),
        click.argument("key", required=False),
    ):
        function = option(function)
    return function


def _resolve_key(key: str | None, key_option: str | None) -> str:
    if "" in (key, key_option) and not (key or key_option):
        raise click.UsageError("the shard key is empty")
    given = [value for value in (key, key_option) if value]
    if len(given) != 1:
        raise click.UsageError("specify exactly one shard, as the argument or with --shard-key")
    return given[0]


_page_option: Final = click.option(
    "--page", help="Continue from the `next_page` value of an earlier -o json response."
)
type _FetchPage = Callable[[int, str | None], Awaitable[bytes]]


def _print_page(session: Session, body: bytes, layout: output.TableLayout) -> None:
    session.print_list(body, layout)
    page = msgspec.json.decode(body).get("next_page")
    print_status(f"more shards are available: pass --page {page}" if page else "")


async def _read_rows(
    fetch: _FetchPage, field: str, *, sort: str | None, limit: int | None, page: str | None
) -> list[Any]:
    async def read(size: int, token: str | None) -> tuple[list[Any], str | None]:
        result = msgspec.json.decode(await fetch(size, token))
        return result[field], result.get("next_page")

    rows = each_shard(read, itemgetter("key"), sort=sort, limit=limit, page=page)
    return [row async for row in rows]


@command(shard, "list", can_watch=True)
@click.option("--executor", help="Only shards owned by this executor.")
@click.option("--state", help="Only this state, such as owned, vacant or parked.")
@click.option(
    "--health",
    type=click.Choice(["starting", "running", "failing"], case_sensitive=False),
    help="Only shards with this health. Failing shards are grouped by error.",
)
@click.option(
    "--sort",
    type=click.Choice(["key", "load", "latency", "errors"], case_sensitive=False),
    help="Sort by key, or put the heaviest, slowest or most failing first.",
)
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Maximum number of shards.")
@_page_option
async def list_(
    session: Session,
    *,
    executor: str | None,
    state: str | None,
    health: str | None,
    sort: str | None,
    limit: int | None,
    page: str | None,
) -> None:
    """List shards. With -o json, print one page.

    A sleeping key has no shard: see `shard wakes`.
    """

    async def fetch(size: int, token: str | None) -> bytes:
        call = calls.shards(
            session.namespace,
            executor=executor,
            state=state,
            health=health,
            sort=sort,
            limit=size,
            page=token,
        )
        return await session.fetch(call)

    if session.settings.output == "json":
        _print_page(session, await fetch(page_size(limit), page), output.SHARDS)
        return
    rows = await _read_rows(fetch, "shards", sort=sort, limit=limit, page=page)
    if sort in ("latency", "errors"):
        session.print_list(msgspec.json.encode({"shards": rows}), output.SHARD_REQUESTS)
        if not all(row.get("requests") for row in rows):
            print_status(_NO_FIGURES)
        return
    if sort != "load":
        rows.sort(key=lambda row: _natural_order(row["key"]))
    groups = _group_by_error(rows) if health == "failing" and session.is_table else []
    if groups and sort is None:
        rows = [row for group in groups for row in group]
    session.print_list(msgspec.json.encode({"shards": rows}), output.SHARDS)
    _print_errors(groups)


def _group_by_error(rows: list[output.Row]) -> list[list[output.Row]]:
    """Group the shards, commonest error first."""
    by_pattern: dict[str, dict[str, list[output.Row]]] = {}
    for row in rows:
        variants = by_pattern.setdefault((row.get("last_error") or {}).get("pattern", ""), {})
        variants.setdefault(_error_text(row), []).append(row)
    groups = list[list[output.Row]]()
    for variants in by_pattern.values():
        are_few = len(variants) <= _VARIANTS_MAX
        groups += variants.values() if are_few else [[*chain.from_iterable(variants.values())]]
    return sorted(groups, key=len, reverse=True)


def _error_text(row: output.Row) -> str:
    return str((row.get("last_error") or {}).get("error", "no error is known"))


def _print_errors(groups: list[list[output.Row]]) -> None:
    """Print each group's whole error. This comes last, so that it stays on the screen."""
    for group in groups[:_ERRORS_MAX]:
        error, *others = map(_error_text, group)
        example = f", such as {group[0]['key']}" if any(one != error for one in others) else ""
        print_status(f"{len(group)} shard(s){example}: {error}")
    if rest := sum(map(len, groups[_ERRORS_MAX:])):
        print_status(f"{rest} shard(s) have other errors")


def _natural_order(key: str) -> list[int | str]:
    """Sort `room-2` before `room-10`."""
    return [int(part) if at % 2 else part for at, part in enumerate(re.split("([0-9]+)", key))]


@command(shard, "wakes", can_watch=True)
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Maximum number of keys.")
@_page_option
async def wakes(session: Session, *, limit: int | None, page: str | None) -> None:
    """List the sleeping keys, earliest wake first. With -o json, print one page."""

    async def fetch(size: int, token: str | None) -> bytes:
        return await session.fetch(calls.wakes(session.namespace, limit=size, page=token))

    if session.settings.output == "json":
        _print_page(session, await fetch(page_size(limit), page), WAKES)
        return
    rows = await _read_rows(fetch, "wakes", sort=None, limit=limit, page=page)
    session.print_list(msgspec.json.encode({"wakes": rows}), WAKES)


async def _find_wake(session: Session, key: str) -> dict[str, str] | None:
    try:
        body = await session.fetch(calls.wakes(session.namespace, limit=1, key=key))
    except errors.NotFound:  # the namespace is missing, or the nodes are older than wakes
        return None
    return next(iter(msgspec.json.decode(body)["wakes"]), None)


@command(shard, "show", aliases=("inspect",), can_watch=True)
@_key_options
@click.option(
    "--at", type=TIMESTAMP, help="Also show the owner at 03:10, 10m (ago) or an ISO 8601 time."
)
async def show(session: Session, key: str | None, key_option: str | None, at: str | None) -> None:
    """Show a shard's owner, load and history, and explain its placement.

    For a sleeping key, show the time of its wake.
    """
    key = _resolve_key(key, key_option)
    try:
        body = await session.fetch(calls.shard(session.namespace, key, at))
    except errors.NotFound:
        if (wake := await _find_wake(session, key)) is None:
            raise
        session.print_item(msgspec.json.encode({"key": key, "state": "asleep"} | wake), "key")
        return
    if not session.is_table:
        session.print_item(body, "key")
        return
    shard_view = msgspec.json.decode(body)
    if "then" in shard_view:
        print_data(output.align_columns([["THEN", shard_view["then"]["told"]]]) + "\n")
    body = msgspec.json.encode(_reworded(shard_view))
    hidden = (*_EXPLANATION_FIELDS, "jobs", "requests", "executor_requests")
    session.print_item(body, "key", without=hidden, first=field_orders.SHARD)
    if shard_view.get("executor") and "executor_requests" in shard_view:
        lines = request_tables.comparison(shard_view["requests"], shard_view["executor_requests"])
        print_data("\n" + output.align_columns(lines))
    if "jobs" in shard_view:
        session.print_list(body, job_tables.JOBS_OF_SHARD, before="\n")
    if "why_here" in shard_view:
        print_data("\n" + _format_explanation(shard_view))
        session.print_list(body, HISTORY, before="\n")


_EXPLANATION_FIELDS: Final = ("then", "why_here", "why_no_move", "why_not_there", "history")


def _reworded(view: dict[str, Any]) -> dict[str, Any]:
    """Replace the API's names for failed starts, which also stand for failed tasks."""
    words = {"failed_start": "failure", "start_failed": "failed", "poison": "automatic"}
    for item in (*view.get("strikes", ()), *view.get("history", ())):
        for field in item.keys() & {"kind", "cause"}:
            item[field] = words.get(item[field], item[field])
    (view.get("last_error") or {}).pop("pattern", None)  # it nearly repeats the error
    return view


def _format_explanation(view: Mapping[str, Any]) -> str:
    """Format the reasons for a shard's placement."""
    location = view.get("executor") or view.get("state")
    executors_by_reason: dict[str, list[str]] = {}
    for other in view.get("why_not_there") or ():
        executors_by_reason.setdefault(other["why"], []).append(other["executor"])
    lines = [
        ["WHY-HERE", f"{location}: {view['why_here']}"],
        ["WHY-NO-MOVE", view.get("why_no_move", "")],
        *(["WHY-NOT", f"{', '.join(names)}: {why}"] for why, names in executors_by_reason.items()),
    ]
    return output.align_columns(lines)


@command(shard, "move", is_change=True)
@_key_options
@click.option("--to", required=True, metavar="EXECUTOR", help="Destination executor.")
@click.option("--reason", default="", help="Reason to record in the event log.")
@wait_options
async def move(
    session: Session,
    *,
    key: str | None,
    key_option: str | None,
    to: str,
    reason: str,
    wait: bool,
    timeout_s: float,
) -> int:
    """Hand off a shard to another executor.

    The balancer may move it again after a cooldown. Use `pin` to prevent that. The cooldown
    outlasts `balance now`, but not an election.

    A move is refused if the shard is parked, pinned elsewhere or already moving elsewhere, if the
    target takes no shards, or if a pool or ceiling forbids it. Afterwards, the shard's history has
    a `stop_failed` event if its state may not have been saved.
    """
    target = _resolve_key(key, key_option)
    call = calls.shard_verb(session.namespace, target, "move", {"to": to, "reason": reason})
    period = await failed_stops.from_now(session, wait=wait)
    result = await session.change(call, "key", f"moving {target} to {to}")
    if result is None or not wait:
        return 0
    return await wait_moved(session, target, to, is_pin=False, timeout_s=timeout_s, period=period)


@command(shard, "pin", is_change=True)
@_key_options
@click.option(
    "--to", "--executor", "to", required=True, metavar="EXECUTOR", help="Executor to pin it to."
)
@click.option("--reason", default="", help="Reason to record in the event log.")
@click.option(
    "--expires-in", "expires_in_s", type=DURATION, help="Expire after this time, such as 2h."
)
@wait_options
async def pin(
    session: Session,
    *,
    key: str | None,
    key_option: str | None,
    to: str,
    reason: str,
    expires_in_s: float | None,
    wait: bool,
    timeout_s: float,
) -> int:
    """Keep a shard on an executor and exclude it from balancing.

    If that executor is drained or cordoned, the shard moves there only when that ends.
    """
    target = _resolve_key(key, key_option)
    body = {"executor": to, "reason": reason, "expires_in_s": expires_in_s}
    call = calls.shard_verb(session.namespace, target, "pin", body)
    period = await failed_stops.from_now(session, wait=wait)
    result = await session.change(call, "key", f"{target} is pinned to {to}")
    if result is None or not wait:
        return 0
    return await wait_moved(session, target, to, is_pin=True, timeout_s=timeout_s, period=period)


@command(shard, "drain", aliases=("park",), is_change=True)
@_key_options
@click.option("--reason", required=True, help="Reason to record in the event log.")
@click.option(
    "--expires-in", "expires_in_s", type=DURATION, help="Expire after this time, such as 2h."
)
@click.option("--create", is_flag=True, help="Also park a key that has ended, or has never run.")
@wait_options
async def drain(
    session: Session,
    *,
    key: str | None,
    key_option: str | None,
    reason: str,
    expires_in_s: float | None,
    create: bool,
    wait: bool,
    timeout_s: float,
) -> int:
    """Park a shard: stop it and leave it unassigned until `undrain`.

    Repeating a park replaces its reason and its expiry. A repeat without an expiry removes it.

    In an open namespace, `--create` parks a key that has no shard. Without it, such a key is an
    error, so that you notice a mistyped one. The new shard counts toward `max_shards`. As if a
    lookup had created it, it starts when its park ends, and can time out if nobody uses it.
    """
    target = _resolve_key(key, key_option)
    call = calls.park_shard(
        session.namespace, target, reason, expires_in_s=expires_in_s, create=create
    )
    period = await failed_stops.from_now(session, wait=wait)

    def describe(view: ShardView) -> str:
        until = "" if view.parked_until is None else f" until {view.parked_until}"
        once = "" if view.state == "parked" else " once it has stopped"
        return f"{target} is parked{until}{once}"

    result = await session.change(call, "key", describe)
    if result is None or not wait:
        return 0
    return await wait_parked(session, target, timeout_s, period)


def _register_action(
    verb: Literal["unpin", "undrain"],
    describe: Callable[[ShardView], str],
    help_text: str,
    aliases: tuple[str, ...] = (),
) -> None:
    async def body(session: Session, key: str | None, key_option: str | None, reason: str) -> None:
        target = _resolve_key(key, key_option)
        call = calls.shard_verb(session.namespace, target, verb, {"reason": reason})
        await session.change(call, "key", describe, unless=" was not ")

    body.__doc__ = help_text
    reason = click.option("--reason", default="", help="Reason to record in the event log.")
    command(shard, verb, aliases=aliases, is_change=True)(_key_options(reason(body)))


def _describe_undrain(view: ShardView) -> str:
    is_failing = view.failures or view.strikes  # the end of a park clears its strikes
    return f"{view.key} is retried now" if is_failing else f"{view.key} is no longer parked"


_register_action(
    "unpin", lambda view: f"{view.key} is no longer pinned", "Let the balancer move a shard again."
)
_register_action(
    "undrain",
    _describe_undrain,
    "Let a parked shard run again, or retry a failing one at once.",
    aliases=("unpark",),
)


@command(shard, "declare", is_change=True)
@click.argument("keys", nargs=-1, required=True)
@wait_options
async def declare(
    session: Session, keys: tuple[str, ...], *, wait: bool, timeout_s: float
) -> int | None:
    """Create shards in an open namespace before their first use.

    With `-`, read one key per line from standard input. --wait waits until each has an owner.
    """
    if number := find_marked(keys):  # `delete` takes such an argument, to remove an earlier mistake
        raise click.UsageError(f"the key {keys[number - 1]!r} {MARK_PROBLEM}")
    keys = _with_stdin(keys)
    call = calls.declare_shards(session.namespace, keys)
    await session.change(call, "created", f"shards declared: {len({*keys})}")
    if wait and not session.is_dry_run:
        return await wait_assigned(session, keys, timeout_s)
    return None


def _with_stdin(keys: tuple[str, ...]) -> tuple[str, ...]:
    """Replace `-` with the lines of standard input, and drop duplicates."""
    if "-" not in keys:
        return keys
    data = sys.stdin.buffer.read(STDIN_BYTES_MAX + 1)
    if len(data) > STDIN_BYTES_MAX:
        raise click.UsageError("standard input exceeds 1 MiB; split the keys into several commands")
    try:
        text = decode_text(data)
    except UnicodeDecodeError as error:
        raise click.UsageError(f"line {line_of(error)} of standard input is not UTF-8") from None
    if number := find_marked(text.splitlines()):
        raise click.UsageError(f"line {number} of standard input {MARK_PROBLEM}")
    lines = [key for line in text.splitlines() if (key := line.strip())]
    if not lines:
        raise click.UsageError("standard input has no keys")
    if line := find_table_line(lines):
        raise click.UsageError(
            f"standard input is a table, with the line {line[:40]!r}; print only keys, as with"
            " `psql -XqAt`, `mysql -NB` or `sqlite3 -noheader`"
        )
    return tuple(dict.fromkeys([*(key for key in keys if key != "-"), *lines]))


@command(shard, "delete", is_change=True)
@_key_options
@yes_option
@wait_options
async def delete(
    session: Session,
    key: str | None,
    key_option: str | None,
    *,
    yes: bool,
    wait: bool,
    timeout_s: float,
) -> int:
    """Stop a shard and remove it from an open namespace. A router's lookup creates it again."""
    target = _resolve_key(key, key_option)
    call = calls.retire_shard(session.namespace, target)
    confirm(f"This stops and deletes {target}.", target, skip=yes or session.is_dry_run)
    period = await failed_stops.from_now(session, wait=wait)
    await session.change(call, "key", f"{target} is deleted once its owner has stopped it")
    return 0 if period is None else await wait_deleted(session, target, timeout_s, period)


@command(shard, "lookup")
@click.argument("keys", nargs=-1, required=True)
async def lookup(session: Session, keys: tuple[str, ...]) -> None:
    """Show the shard and executor of each key, without creating a shard.

    In a fixed namespace, keys are hashed as by `shard_for`. With `-`, read standard input.
    """
    count = (await session.operator.namespace(session.namespace)).shard_count
    rows = []
    for key in _with_stdin(keys):
        name = shard_for(key, count) if count else key
        view = await session.operator.shard(session.namespace, name)
        rows.append({"key": key, "shard": name, "state": view.state, "executor": view.executor})
    session.print_list(msgspec.json.encode({"keys": rows}), LOOKUPS)
