"""Tells a waiting command about the stops that may have lost state."""

import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

import msgspec

from shard_coordinator import errors, views
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.session import Session, print_status

SHOWN_MAX: Final = 20
_PAGE_SIZE: Final = 1000
_CAUSES: Final = {
    "error": "its stop raised",
    "crashed": "it failed while running",
    "late": "its lease ended before its stop did",
    "unfinished": "the executor exited before its stop ended",
}


@dataclass(frozen=True, slots=True)
class Period:
    """The events from a cursor or a time on."""

    after: str | None = None
    since: str | None = None


async def from_now(session: Session, *, wait: bool) -> Period | None:
    """Call this before the change. Returns None if the command will not wait."""
    if not wait or session.is_dry_run:
        return None
    return Period(after=(await session.operator.events(session.namespace, limit=1)).cursor)


async def report(
    session: Session,
    period: Period | None,
    status: int,
    concerns: Callable[[str, str], bool] = lambda _key, _executor: True,
) -> int:
    """Print the period's failed stops, and return the exit code that replaces `status`."""
    if period is None:
        return status

    async def find(kind: str) -> list[tuple[str, views.EventView]]:
        return [
            (key, event)
            async for event in _events(session, period, kind)
            for key in _keys(event)
            if concerns(key, event.executor or "")
        ]

    try:
        failures = await find("stop_failed")
        overdue = [] if failures else await find("handoff_overdue")
    except errors.Unavailable as error:
        if status != cli_errors.DONE:
            return status
        print_status(f"shardctl: finished, but could not check for failed stops: {error}")
        return cli_errors.UNREACHABLE
    for key, _ in overdue[:SHOWN_MAX]:  # before format 3, this is the only sign of a late stop
        print_status(f"warning: the stop of {key} exceeded handoff.release_timeout_s")
    for key, event in failures[:SHOWN_MAX]:
        error_text = f": {event.detail}" if event.shard and event.detail else ""
        cause = _CAUSES.get(event.cause, event.cause)
        print_status(
            f"shardctl: {key} may have lost state on {event.executor}: {cause}{error_text}"
        )
    if len(failures) > SHOWN_MAX:
        print_status(
            f"shardctl: {len(failures)} stops failed; see"
            f" `shardctl -n {session.namespace} events list --kind stop_failed`"
        )
    return cli_errors.STOP_FAILED if failures and status == cli_errors.DONE else status


async def _events(session: Session, period: Period, kind: str) -> AsyncIterator[views.EventView]:
    after, has_more = period.after, True
    with contextlib.suppress(errors.Invalid):  # an older node does not know the kind
        while has_more:
            page = await session.operator.events(
                session.namespace, after=after, since=period.since, kinds=[kind], limit=_PAGE_SIZE
            )
            for event in page.events:
                yield event
            after, has_more = page.cursor, page.more


def _keys(event: views.EventView) -> list[str]:
    """The event's shard, or the list in the `detail` of an event that many shards share."""
    if event.shard is not None:
        return [event.shard]
    return msgspec.json.decode(event.detail or "[]", type=list[str])
