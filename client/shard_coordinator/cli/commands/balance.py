"""`shardctl balance`: inspect, simulate and control load balancing."""

import re
import shutil
import textwrap
from typing import Final, Literal

import click
import msgspec

from shard_coordinator import errors, views
from shard_coordinator._support.plurals import counted
from shard_coordinator.admin.operator import CALCULATION_TIMEOUT_S
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli import failed_stops, field_orders, output, waits
from shard_coordinator.cli.commands.namespaces import parse_policy
from shard_coordinator.cli.console import print_data, print_status
from shard_coordinator.cli.output import Column, TableLayout, field_column
from shard_coordinator.cli.session import Session, command
from shard_coordinator.cli.times import DURATION
from shard_coordinator.network import calls

_WIDTH_MAX: Final = 100
_LAST_MOVES_SHOWN: Final = 10
_MEANS_NOTE: Final = "loads are means over time: they hide bursts, in the figures for hashing too"
_NAMES_SHOWN: Final = 10
_ORDINARY_HOLDS: Final = ("listening", "recent_moves")
"""These reasons have the kind `skipped`, although balancing continues."""
_NO_BREAK_SPACE: Final = "\N{NO-BREAK SPACE}"

CAPACITY = TableLayout(
    "table",
    "executors",
    (
        field_column("executors"),
        field_column("mean"),
        field_column("best_possible", "BEST"),
        field_column("planned"),
        field_column("static_hash", "HASH"),
        field_column("moves"),
        field_column("unplaced", "WAITING"),
        field_column("is_enough", "ENOUGH"),
        field_column("spread", wide=True),
    ),
)
MOVES = TableLayout(
    "moved",
    "key",
    (
        field_column("key", "MOVE"),
        field_column("source", "FROM"),
        field_column("target", "TO"),
        field_column("load"),
        field_column("why"),
        field_column("reason", wide=True),
        field_column("gain", wide=True),
    ),
)
LAST_MOVES = TableLayout(
    "moved",
    "key",
    (
        field_column("key", "LAST-PASS-MOVE"),
        field_column("source", "FROM"),
        field_column("target", "TO"),
        field_column("load"),
        field_column("why", wide=True),
    ),
)
REJECTED = TableLayout(
    "rejected",
    "key",
    (
        field_column("key", "PASSED-OVER"),
        field_column("source", "FROM"),
        field_column("target", "TO"),
        field_column("load"),
        field_column("rule"),
        field_column("why"),
    ),
)
PASSES = TableLayout(
    "passes",
    "last_at",
    (
        field_column("last_at", "PASS"),
        field_column("count"),
        field_column("outcome"),
        field_column("moves"),
        field_column("decision"),
        field_column("blocked"),
        field_column("first_at", wide=True),
        field_column("why", wide=True),
    ),
)
DECISIONS = TableLayout(
    "decisions",
    "id",
    (
        field_column("id", "DECISION"),
        field_column("at"),
        field_column("moves"),
        field_column("hottest_before", "BEFORE"),
        field_column("hottest_predicted", "PREDICTED"),
        Column("MEASURED", lambda row: (row.get("realised") or {}).get("hottest")),
        field_column("dry_run", "DRY-RUN"),
        field_column("spread_before", wide=True),
        field_column("spread_predicted", wide=True),
        field_column("moved_load", wide=True),
    ),
)


@click.group()
def balance() -> None:
    """Inspect, simulate and control load balancing."""


@command(balance, "status", can_watch=True)
async def status(session: Session) -> None:
    """Show the load distribution and anything that delays balancing."""
    body = await session.fetch(calls.balance(session.namespace))
    if not session.is_table:
        session.print_item(body, "mode")
        return
    view = msgspec.json.decode(body)
    moves = (view.get("last_pass") or {}).pop("moved", [])
    hidden = ["executors", "dominant", "holds"]
    if view.get("skipped") == "listening" and "holds" in view:
        hidden += ["skipped", "skipped_why"]  # only fine tuning waits, as its hold says
    names = view.get("urgent_for", [])
    if not names:
        hidden.append("urgent_for")
    elif len(names) > _NAMES_SHOWN and session.settings.output != "wide":
        view["urgent_for"] = (
            f"{', '.join(names[:_NAMES_SHOWN])} and {len(names) - _NAMES_SHOWN} more"
        )
    else:
        view["urgent_for"] = ", ".join(names)
    fields = output.format_item(
        msgspec.json.encode(view), "mode", "table", without=hidden, first=field_orders.BALANCE
    )
    for line in fields.splitlines():
        value = line.split(maxsplit=1)[-1]
        print_data(_wrap(line.removesuffix(value), value))
    for hold in view.get("holds", []):
        kind = "" if hold["reason"] in _ORDINARY_HOLDS else f"{hold['kind']}: "
        print_data("\n" + _wrap("HOLD    ", kind + hold["message"]))
        print_data(_wrap("REMEDY  ", hold["remedy"]))
    session.print_list(body, output.SHARES, before="\n")
    if view.get("in_flight"):
        print_data("These figures count moving shards at their next owners.")
    shown = moves if session.settings.output == "wide" else moves[:_LAST_MOVES_SHOWN]
    session.print_list(msgspec.json.encode({"moved": shown}), LAST_MOVES, before="\n")
    if len(shown) < len(moves):
        print_data("... `-o wide` lists more moves, with their reasons")
    if dominant := view.get("dominant"):
        rows = [["DOMINANT-SHARD", "LOAD"]]
        rows += [[str(row["key"]), f"{row['load']:.4g}"] for row in dominant]
        print_data("\n" + output.align_columns(rows))
    if view.get("mean"):
        print_status(_MEANS_NOTE)


def _wrap(label: str, text: str) -> str:
    """Fit text to the terminal, indented after its label. A command in backticks stays whole."""
    width = min(_WIDTH_MAX, shutil.get_terminal_size((_WIDTH_MAX, 0)).columns)
    text = cli_errors.printable(text)
    text = re.sub(r"`[^`]*`", lambda quoted: quoted[0].replace(" ", _NO_BREAK_SPACE), text)
    wrapped = textwrap.fill(
        text,
        width,
        initial_indent=label,
        subsequent_indent=" " * len(label),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return wrapped.replace(_NO_BREAK_SPACE, " ")


@command(balance, "now", is_change=True)
@waits.wait_options
async def now(session: Session, *, wait: bool, timeout_s: float) -> int:
    """Start an urgent rebalance.

    An election cancels it, and `--wait` then starts it again.
    """
    name = session.namespace
    if not wait or session.is_dry_run:
        await session.change(calls.balance_now(name), "mode", f"rebalance of {name} started")
        return cli_errors.DONE
    period = await failed_stops.from_now(session, wait=wait)
    try:
        view = await session.operator.balance_now(name, wait=True, timeout_s=timeout_s)
    except errors.TimedOut as error:
        print_status(f"shardctl: {error}; follow it with `shardctl -n {name} balance status`")
        return await failed_stops.report(session, period, cli_errors.WAIT_TIMED_OUT)
    print_status(f"rebalance of {name} finished")
    for hold in view.holds:
        if hold.needs_attention:
            print_status(f"{hold.message} {hold.remedy}")
    if not session.is_table:
        session.print_item(msgspec.json.encode(view), "mode")
    return await failed_stops.report(session, period, cli_errors.DONE)


@command(balance, "plan")
@click.option(
    "--level",
    type=click.Choice(["default", "level", "tight"], case_sensitive=False),
    default="default",
    show_default=True,
    help="Target balance: the policy's gaps (default), stop gap 0.05 (level) or 0.006 (tight).",
)
async def plan(session: Session, level: Literal["default", "level", "tight"]) -> None:
    """Preview the next balancing pass, with planned and rejected moves."""
    _print_plan(
        session, await session.fetch(calls.balance_plan(session.namespace, level)), "stopped"
    )


@command(balance, "what-if")
@click.option(
    "--executors", type=click.IntRange(min=1), metavar="N", help="Total number of executors."
)
@click.option(
    "--without-host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Leave out this host. Repeatable.",
)
@click.option(
    "--without-executor",
    "excluded",
    multiple=True,
    metavar="ID",
    help="Leave out this executor. Repeatable.",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="FIELD=VALUE",
    help="Policy value to try, such as balancer.stop_gap=0.05. Repeatable.",
)
async def what_if(
    session: Session,
    executors: int | None,
    hosts: tuple[str, ...],
    excluded: tuple[str, ...],
    settings: tuple[str, ...],
) -> None:
    """Simulate balancing with different executors or policy settings."""
    call = calls.what_if(
        session.namespace,
        executors=executors,
        without_hosts=hosts,
        without_executors=excluded,
        policy=parse_policy(settings) or None,
    )
    body = await session.fetch(call, min_timeout_s=CALCULATION_TIMEOUT_S)
    _print_plan(session, body, "executors", plan_field="plan")


@command(balance, "capacity")
@click.option("--executors", metavar="N-M", help="Fleet sizes to compare, such as 8-16.")
async def capacity(session: Session, executors: str | None) -> None:
    """Estimate how many executors the load needs.

    The estimate follows mean loads, and also current ones once an executor has been saturated for
    half a minute. A shard near or above `balancer.high_mark` counts as one executor.

    Of the zones, only the loss of the one with the most capacity is checked. A smaller one can
    still be the only one of a pool, so try other losses with `balance what-if`.
    """
    call = calls.capacity(session.namespace, executors)
    body = await session.fetch(call, min_timeout_s=CALCULATION_TIMEOUT_S)
    if not session.is_table:
        session.print_item(body, "needed")
        return
    estimate = msgspec.json.decode(body, type=views.CapacityView)
    hidden = ("table", "zone_loss") if estimate.has_capacity else ("table", "zone_loss", "capacity")
    session.print_item(body, "needed", without=hidden, first=field_orders.CAPACITY)
    session.print_list(body, CAPACITY, before="\n")
    if estimate.demand:
        print_status(_MEANS_NOTE)
    if (loss := estimate.zone_loss) is not None:
        limit = "no capacity is declared" if loss.mark is None else f"limit {loss.mark:g}"
        print_data(
            f"\nThe fleet {'survives' if loss.survives else 'does not survive'} the loss of its"
            f" largest zone, {loss.zone!r}: {counted(loss.unplaced, 'shard')} would wait,"
            " and the hottest"
            f" executor would be at {loss.hottest:.3g} ({limit})."
        )
    if not estimate.has_capacity:
        print_status(
            "no capacity is declared, so the table shows load per executor: declare `capacity`,"
            " or set balancer.high_mark to the highest load that one executor should have"
        )
    elif estimate.high_mark is None and estimate.needed is None:
        print_status(
            "estimating the number of executors requires balancer.high_mark: set it with"
            f" `shardctl namespace update {session.namespace} --set balancer.high_mark=0.75`"
        )
    elif estimate.needed is None:
        print_status(
            "no number of executors stays within balancer.high_mark: check its unit, split the"
            " heaviest shards, or use larger executors"
        )
    elif any(row.executors == estimate.needed and row.is_enough is False for row in estimate.table):
        print_status(
            "`needed` counts one executor for a shard, or for one executor's pinned shards, above"
            " balancer.high_mark; that executor stays above the mark"
        )


@command(balance, "history")
async def history(session: Session) -> None:
    """List balancing decisions and their effects, newest first."""
    body = await session.fetch(calls.balance_history(session.namespace))
    if session.is_table:
        session.print_list(body, PASSES)
        print_data("\n" if msgspec.json.decode(body)["passes"] else "")
    session.print_list(body, DECISIONS)


@command(balance, "decision")
@click.argument("decision_id", metavar="ID")
async def decision(session: Session, decision_id: str) -> None:
    """Show a decision's moves, rejected moves and measured effect."""
    body = await session.fetch(calls.decision(session.namespace, decision_id))
    _print_plan(session, body, "decision", plan_field="plan")


def _print_plan(session: Session, body: bytes, name: str, *, plan_field: str = "") -> None:
    """Print a plan's summary, moves and rejected moves. `plan_field` locates a nested plan."""
    if not session.is_table:
        session.print_item(body, name)
        return
    result = msgspec.json.decode(body)
    plan_view = result[plan_field] if plan_field else result
    lists = {field: plan_view.pop(field) for field in ("moved", "rejected")}
    result.pop("held", None)
    executors = result.pop("executors", None) if plan_field else None
    if isinstance(executors, int):
        result = {"executors": executors, **result}
    if plan_field:
        result[plan_field] = output.in_order(plan_view, field_orders.PLAN)
    session.print_item(msgspec.json.encode(result), name, first=field_orders.PLAN)
    for layout in (MOVES, REJECTED):
        if lists[layout.field]:
            rows = msgspec.json.encode(lists)
            session.print_list(rows, layout, before="\n")


@command(balance, "pause", is_change=True)
@click.option("--reason", required=True, help="Reason to record in the event log.")
@click.option(
    "--for",
    "--expires-in",
    "expires_in_s",
    type=DURATION,
    metavar="DURATION",
    help="Resume automatically after this time, such as 2h.",
)
async def pause(session: Session, reason: str, expires_in_s: float | None) -> None:
    """Pause balancing. Failover and drains continue."""
    call = calls.balance_verb(session.namespace, "pause", reason=reason, expires_in_s=expires_in_s)
    await session.change(call, "mode", f"balancing of {session.namespace} is paused")


@command(balance, "resume", is_change=True)
@click.option("--reason", default="", help="Reason to record in the event log.")
async def resume(session: Session, reason: str) -> None:
    """Resume balancing."""
    call = calls.balance_verb(session.namespace, "resume", reason=reason, expires_in_s=None)
    await session.change(call, "mode", f"balancing of {session.namespace} is resumed")
