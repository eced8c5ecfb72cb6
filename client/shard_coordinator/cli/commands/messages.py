"""`shardctl message`: the overdue and dead messages of `send`, in the service's own database."""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from shard_coordinator import errors
from shard_coordinator._support.plurals import counted
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.output import Column, Row, TableLayout, field_column
from shard_coordinator.cli.prompts import confirm, yes_option
from shard_coordinator.cli.session import Session, command
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.stuck_messages import COUNT_MAX, StuckMessage, StuckMessages
from shard_coordinator.stored.database.urls import find_database
from shard_coordinator.wire.protocol import encoded

_IDS_PER_STATEMENT: Final = 500
_STATES: Final = ("dead", "overdue")
_DATABASE_ADVICE: Final = (
    "check that --database is the URL of the service's `SqlStore`, and that its user may read and"
    " change shard_message"
)
_MESSAGES: Final = TableLayout(
    "messages",
    "id",
    (
        *map(field_column, ("id", "state", "method")),
        Column("FROM", lambda row: f"{row['from_namespace']}/{row['from_key']}"),
        Column("TO", lambda row: f"{row['namespace']}/{row['key']}"),
        *(field_column(field, wide=True) for field in ("from_table", "table", "name")),
        *map(field_column, ("due", "attempts", "error")),
    ),
)


@click.group()
def message() -> None:
    """List, retry and drop the stuck messages of `send`."""


def _scope_options[F: Callable[..., Any]](function: F) -> F:
    options = (
        click.option(
            "--database",
            metavar="URL",
            envvar="SHARDCTL_DATABASE",
            required=True,
            help="The URL of the service's SqlStore. [SHARDCTL_DATABASE]",
        ),
        click.option("--table", metavar="NAME", help="Only messages from or to this store."),
        click.option("--method", metavar="NAME", help="Only messages for this method."),
    )
    for option in reversed(options):
        function = option(function)
    return function


def _choice_options[F: Callable[..., Any]](function: F) -> F:
    function = click.option(
        "--all", "takes_all", is_flag=True, help=f"All dead messages, up to {COUNT_MAX:,}."
    )(_scope_options(function))
    return click.argument("ids", metavar="[ID]...", nargs=-1)(function)


@command(message, "list")
@click.option(
    "--state", type=click.Choice(_STATES, case_sensitive=False), help="Only messages in this state."
)
@click.option(
    "--limit",
    type=click.IntRange(1, COUNT_MAX),
    default=100,
    metavar="N",
    help="Maximum number of messages in each state, 100 by default.",
)
@_scope_options
async def list_(session: Session, state: str | None, limit: int, **scope: Any) -> None:
    """List the dead and the overdue messages from and to the namespace, oldest first.

    A message is overdue once it has been due for a minute. It is still retried, unlike a dead one.
    The commands for messages use only the database, and never show a request.
    """
    with _opened(session, **scope) as messages:
        found = {
            one: messages.oldest(limit + 1, is_dead=one == "dead")
            for one in ([state] if state else _STATES)
        }
    rows = [_row(each, one) for one, some in found.items() for each in some[:limit]]
    session.print_list(encoded({"messages": rows}), _MESSAGES)
    for one, some in found.items():
        if len(some) > limit:
            print_status(f"there are more {one} messages: see --limit")
    if session.is_table and not rows:
        print_status(f"no {state or 'dead or overdue'} messages")


def _row(one: StuckMessage, state: str) -> Row:
    fields = one._asdict()
    due = datetime.fromtimestamp(fields.pop("due_ms") // 1000, UTC)
    return fields | {"state": state, "due": f"{due:%Y-%m-%dT%H:%M:%SZ}"}


@command(message, "retry", is_change=True)
@_choice_options
async def retry(session: Session, *, ids: Sequence[str], takes_all: bool, **scope: Any) -> None:
    """Deliver dead messages again, as if they had just been sent.

    If an ID is not that of a dead message of the namespace, nothing changes, and the status is 3.
    """
    with _opened(session, **scope) as messages:
        chosen = _choose(session, messages, ids, takes_all=takes_all, table=scope["table"])
        _change(session, messages.retry, chosen, "retry", "retried")


@command(message, "drop", is_change=True)
@_choice_options
@click.option("--force", is_flag=True, help="Also accept the IDs of overdue messages.")
@yes_option
async def drop(
    session: Session, *, ids: Sequence[str], takes_all: bool, force: bool, yes: bool, **scope: Any
) -> None:
    """Delete dead messages, which then never take effect.

    If an ID is not that of a dead message of the namespace, nothing changes, and the status is 3.

    A message whose receiver lacks its method or a field, as after a rollback, never dies, and holds
    back its sender's later ones. `--force` deletes it. But an overdue message that is being
    delivered at that moment can still take effect.
    """
    if force and takes_all:
        raise click.UsageError("--force needs the IDs of messages, and not --all")
    with _opened(session, **scope) as messages:
        chosen = _choose(
            session, messages, ids, takes_all=takes_all, table=scope["table"], with_overdue=force
        )
    warning = f"This deletes {counted(len(chosen), 'message')} for good."
    if force:
        warning += " One that is being delivered can still take effect."
    confirm(warning, session.namespace, skip=yes or session.is_dry_run or not chosen)
    with _opened(session, **scope) as messages:  # a connection might not outlast the prompt
        _change(session, partial(messages.drop, with_overdue=force), chosen, "drop", "dropped")


def _choose(
    session: Session,
    messages: StuckMessages,
    ids: Sequence[str],
    *,
    takes_all: bool,
    table: str | None,
    with_overdue: bool = False,
) -> list[str]:
    """Return the IDs to change. They are read first, so one that dies again is retried once."""
    if bool(ids) == takes_all:
        raise click.UsageError("pass either the IDs of messages, or --all")
    if not takes_all:
        chosen = {
            one for some in _batches(ids) for one in messages.among(some, with_overdue=with_overdue)
        }
        if missing := [one for one in ids if one not in chosen]:
            states = "dead or overdue" if with_overdue else "dead"
            text = f"{missing[0]!r} is no {states} message of {session.namespace}"
            if messages.among(missing[:1], with_overdue=True):
                text += ", but an overdue one, which is still retried (see `drop --force`)"
            raise errors.NotFound(f"{text}; nothing was changed", reason="message_not_found")
        return sorted(chosen)
    found = messages.oldest(COUNT_MAX, is_dead=True)
    # Staging and production can have the same namespace, and differ only in their tables.
    tables = {one.table if one.namespace == session.namespace else one.from_table for one in found}
    if table is None and len(tables) > 1:
        raise click.UsageError(f"--all needs --table here: one of {', '.join(sorted(tables))}")
    if len(found) == COUNT_MAX:
        session.warn([f"these are the first {COUNT_MAX:,} messages: repeat the command"])
    return [one.id for one in found]


def _change(
    session: Session, change: Callable[[Sequence[str]], int], ids: list[str], verb: str, done: str
) -> None:
    if session.is_dry_run:
        print_status(f"would {verb} {counted(len(ids), 'message')}; nothing was changed")
        return
    count = 0
    try:
        for batch in _batches(ids):
            count += change(batch)
    finally:
        print_status(f"{done} {counted(count, 'message')}")


def _batches(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    return itertools.batched(ids, _IDS_PER_STATEMENT, strict=False)


@contextlib.contextmanager
def _opened(
    session: Session, database: str, table: str | None, method: str | None
) -> Iterator[StuckMessages]:
    """Connect for one block, and turn the database's errors into one line without the URL."""
    namespace = session.namespace
    try:
        place = find_database(database)
    except (ValueError, ImportError) as error:
        raise click.UsageError(f"--database or SHARDCTL_DATABASE: {error}") from None
    if place.file is not None and not Path(place.file).is_file():  # a connection would create it
        raise click.UsageError("--database or SHARDCTL_DATABASE: that SQLite file does not exist")
    try:
        with contextlib.closing(connect(place, session.settings.timeout_s)) as connection:
            yield StuckMessages(connection, place.kind, table, namespace, method)
    except click.ClickException, errors.ShardCoordinatorError:
        raise
    except Exception as error:  # noqa: BLE001 - each driver has its own classes
        text = cli_errors.printable(redacted(str(error)))
        print_status(f"shardctl: the database failed — {text} — {_DATABASE_ADVICE}")
        raise click.exceptions.Exit(cli_errors.UNREACHABLE) from None
