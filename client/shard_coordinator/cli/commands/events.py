"""`shardctl events`: read the event log and undo operator actions."""

from collections.abc import Callable
from typing import Any, Final, Unpack

import click
import msgspec

from shard_coordinator import errors, views
from shard_coordinator.cli import output, prompts
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.errors import printable
from shard_coordinator.cli.session import Session, command
from shard_coordinator.cli.times import TIMESTAMP
from shard_coordinator.network import calls
from shard_coordinator.network.calls import EventFilters

UNDO_SEARCH_LIMIT: Final = 200
"""Number of recent operator actions that `undo` searches when no event is given."""


@click.group()
def events() -> None:
    """Read the event log and undo operator actions."""


def _filter_options[F: Callable[..., Any]](function: F) -> F:
    """Add the event filter options to a command."""
    for option in (
        click.option(
            "--limit", type=click.IntRange(1, 1000), metavar="N", help="Maximum events per page."
        ),
        click.option("--until", type=TIMESTAMP, help="End time, in the same formats as --since."),
        click.option("--since", type=TIMESTAMP, help="Start time: 22:00, 10m (ago) or ISO 8601."),
        click.option("--orders", is_flag=True, help="Only operator actions."),
        click.option(
            "--host", "--hostname", "host", metavar="HOST", help="Only this host and its executors."
        ),
        click.option("--executor", metavar="NAME", help="Only this executor."),
        click.option("--shard", "--shard-key", "shard", metavar="KEY", help="Only this shard."),
        click.option(
            "--kind",
            "kinds",
            multiple=True,
            metavar="KIND",
            help="Only this kind, such as drain_started. Repeatable.",
        ),
    ):
        function = option(function)
    return function


@command(events, "list")
@_filter_options
@click.option(
    "-w", "--watch", "follows", is_flag=True, help="Keep the output up to date until interrupted."
)
async def list_(
    session: Session, *, limit: int | None, follows: bool, **filters: Unpack[EventFilters]
) -> None:
    """List recent events, oldest first."""
    if follows:
        await _follow(session, limit, filters)
    else:
        await session.show_list(
            calls.events(session.namespace, limit=limit, **filters), output.EVENTS
        )


@command(events, "watch")
@_filter_options
async def watch(session: Session, *, limit: int | None, **filters: Unpack[EventFilters]) -> None:
    """Print events as they occur, until interrupted."""
    await _follow(session, limit, filters)


async def _follow(session: Session, limit: int | None, filters: EventFilters) -> None:
    if session.settings.output == "json":
        raise click.UsageError("watching does not support -o json: use -o jsonl")
    has_header = session.settings.has_header
    async for page in session.operator.watch_events(session.namespace, limit=limit, **filters):
        _print(session, page, has_header=has_header)
        has_header = has_header and not page.events


def _print(session: Session, page: views.EventsPage, *, has_header: bool) -> None:
    if page.missed:
        print_status(
            "shardctl: some events were missed: they expired or belong to a previous cluster"
        )
    session.print_list(msgspec.json.encode(page), output.EVENTS, has_header=has_header)


@command(events, "undo", is_change=True)
@click.argument("event", type=click.IntRange(min=1), required=False)
@click.option("--reason", default="", help="Reason to record in the event log.")
@click.option("--force", is_flag=True, help="Restore a drain even if it overloads other executors.")
@prompts.yes_option
async def undo(session: Session, *, event: int | None, reason: str, force: bool, yes: bool) -> None:
    """Undo an operator action, by default the latest.

    EVENT is an ID from `shardctl events list --orders -o wide`. It is required if someone else has
    acted since your own latest action.
    """
    if event is None:
        latest = await _latest_action(session)
        warning = f"This will undo {_describe(latest)}."
        prompts.confirm(warning, "undo", skip=yes or session.is_dry_run)
        event = latest.id
    call = calls.undo(session.namespace, event, reason, force=force)
    await session.change(
        call,
        "id",
        lambda result: f"undid event {event}; recorded as event {result.id}: {_describe(result)}",
    )


async def _latest_action(session: Session) -> views.EventView:
    """Return the latest operator action that is neither undone nor itself an undo."""
    page = await session.operator.events(session.namespace, orders=True, limit=UNDO_SEARCH_LIMIT)
    undone = {event.undoes for event in page.events}
    actions = [event for event in page.events if event.undoes is None and event.id not in undone]
    if not actions:
        raise errors.NotFound("there is no operator action to undo", reason="event_not_found")
    latest = actions[-1]
    # A caller without an action of its own, such as a rollback job, can only mean another's.
    own = [event for event in actions if event.by == page.caller]
    if own and own[-1] is not latest:
        raise errors.Conflict(
            f"the latest action is someone else's, so pass an event's ID. Theirs is {latest.id}:"
            f" {_describe(latest)}. Your latest is {own[-1].id}: {_describe(own[-1])}",
            reason="conflict",
        )
    if not latest.can_undo:
        raise errors.Conflict(
            f"the latest action cannot be undone: {_describe(latest)}", reason="conflict"
        )
    return latest


def _describe(event: views.EventView) -> str:
    """Summarize an operator action in one line."""
    subject = event.shard or event.executor or event.host or event.zone
    target = f" to {event.target}" if event.target else ""
    scope = f" of {subject}{target}" if subject else ""
    reason = f" ({event.reason})" if event.reason else ""
    return printable(f"{event.kind}{scope}{reason}, by {event.by or 'unknown'} at {event.at}")


# These two are also available at the top level.
undo_command, watch_command = events.commands["undo"], events.commands["watch"]
