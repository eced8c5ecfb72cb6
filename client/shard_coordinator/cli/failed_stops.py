"""Tells a waiting command about the stops that may have lost state."""

import contextlib
import math
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from shard_coordinator import errors, views
from shard_coordinator._support.plurals import counted
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.session import Session
from shard_coordinator.network.consistency import linearizable_reads

SHOWN_MAX: Final = 20
_PAGE_SIZE: Final = 1000
_CAUSES: Final = {
    "error": "its stop raised",
    "crashed": "it failed while running",
    "late": "its lease ended before its stop did",
    "unfinished": "the executor exited before its stop ended",
}
# Events after which an executor's shards start again although it has not released them.
_ENDINGS: Final = {
    "executor_lost": "its lease expired or its process died",
    "executor_closed": "it was evicted or replaced",
    "shards_inherited": "a new process replaced it",
}
_SHARD_EVENTS: Final = (
    "move_ordered",
    "shard_pinned",
    "shard_parked",
    "shard_retired",
    "handoff_started",
    "handoff_finished",
)


@dataclass(frozen=True, slots=True)
class Period:
    """The events from a cursor or a time on."""

    after: str | None = None
    since: str | None = None


async def from_now(session: Session, *, wait: bool) -> Period | None:
    """Call this before the change. Returns None if the command will not wait."""
    if not wait or session.is_dry_run:
        return None
    page = await session.operator.events(session.namespace, limit=1)
    return Period(after=page.cursor)


async def report(
    session: Session,
    period: Period | None,
    status: int,
    *,
    shard: str | None = None,
    concerns: Callable[[views.EventView], bool] = lambda _event: True,
) -> int:
    """Print the period's failed and missed stops, and return the exit code that replaces `status`.

    Only `shard` counts if it is given, and only the events that `concerns` accepts.
    """
    if period is None:
        return status

    async def find(kind: str) -> list[tuple[str, views.EventView]]:
        return [
            (key, event)
            async for event in _events(session, period, [kind])
            for key in _keys(event)
            if concerns(event) and shard in (None, key)
        ]

    try:
        # A lagging follower may lack the event that turns a success into a failure.
        with linearizable_reads() if status == cli_errors.DONE else contextlib.nullcontext():
            failures = await find("stop_failed")
            endings = [*filter(concerns, await _endings(session, period, shard))]
    except errors.Unavailable as error:
        if status != cli_errors.DONE:
            return status
        print_status(f"shardctl: finished, but could not check for failed stops: {error}")
        return cli_errors.UNREACHABLE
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
    for event in endings[:SHOWN_MAX]:
        print_status(
            f"shardctl: {shard or f'{event.count} shard(s)'} may have lost state on"
            f" {event.executor}: {_ENDINGS[event.kind]} before the stop was confirmed"
        )
    if len(endings) > SHOWN_MAX:
        print_status(
            f"shardctl: the same happened {counted(len(endings) - SHOWN_MAX, 'more time')}"
        )
    return cli_errors.STOP_FAILED if (failures or endings) and status == cli_errors.DONE else status


async def _endings(session: Session, period: Period, shard: str | None) -> list[views.EventView]:
    """The events of executors that ended while they owned `shard`, or else any shard."""
    endings = [event async for event in _events(session, period, [*_ENDINGS]) if event.count]
    if shard is None or not endings:
        return endings
    owner, released = None, math.inf
    async for event in _events(session, period, _SHARD_EVENTS, shard):
        owner = owner or event.executor
        if event.kind == "handoff_finished":
            released = min(released, event.id)
    return [event for event in endings if event.executor == owner and event.id < released][:1]


async def _events(
    session: Session, period: Period, kinds: Sequence[str], shard: str | None = None
) -> AsyncIterator[views.EventView]:
    after, has_more = period.after, True
    while has_more:
        page = await session.operator.events(
            session.namespace,
            after=after,
            since=period.since,
            kinds=kinds,
            shard=shard,
            limit=_PAGE_SIZE,
        )
        if after is None and len(page.events) == _PAGE_SIZE:  # these are only the newest
            after = f"{page.cursor.rpartition(':')[0]}:0"
            continue
        for event in page.events:
            yield event
        after, has_more = page.cursor, page.more


def _keys(event: views.EventView) -> list[str]:
    """The event's shard, or the list in the `detail` of an event that many shards share."""
    if event.shard is not None:
        return [event.shard]
    return msgspec.json.decode(event.detail or "[]", type=list[str])
