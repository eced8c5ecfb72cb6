"""Refuses a drain that would overload the other executors, or warns of it.

The check counts only committed drains. Requests that arrive together would each be granted the same
spare capacity, so each holds a lock from its check until its commit.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.problems import ApiError
from coordinator.core.commands import Entry, Once, Outcome
from coordinator.core.model.actions import Target
from coordinator.core.queries.headroom import Headroom, headroom_without
from coordinator.leader.shielded import run_shielded

LOCK_TIMEOUT_S: Final = 5.0


def check_headroom(ctx: RequestContext[Any], name: str, target: Target) -> None:
    """Raise `would_overload` if the namespace's other executors cannot carry the target's load.

    The check uses running totals, so it is cheap enough for every drain request.
    """
    if not ctx.body.force and (room := _headroom(ctx, name, target)) and room.overload:
        raise ApiError("would_overload", room.overload)


def recent_overload(ctx: RequestContext[Any], name: str, target: Target) -> list[str]:
    """Warn if the namespace's other executors cannot carry the load of the last few heartbeats."""
    room = _headroom(ctx, name, target)
    return [room.recent_overload] if room and room.recent_overload else []


def _headroom(ctx: RequestContext[Any], name: str, target: Target) -> Headroom | None:
    view = ctx.app.leader.view(name)
    if view is None or target in view[0].drains:
        return None  # Repeating an active drain moves no further shards.
    namespace, soft = view
    drained = {executor.id for executor in namespace.covered(target)}
    return headroom_without(namespace, soft, drained, ctx.app.clock.monotonic())


async def in_turn(
    ctx: RequestContext[Any], check_and_commit: Callable[[], Awaitable[Outcome]]
) -> Outcome:
    """Run the function once earlier drains have committed, and finish it if the client leaves."""
    lock = ctx.app.drain_lock
    try:
        async with asyncio.timeout(LOCK_TIMEOUT_S):
            await lock.acquire()
    except TimeoutError:
        detail = "other drains are being checked; retry shortly"
        raise ApiError("rate_limited", detail, retry_after_s=1) from None

    async def run() -> Outcome:
        try:
            return await check_and_commit()
        finally:
            lock.release()

    return await run_shielded(run())


def is_retry(ctx: RequestContext[Any], entry: Entry) -> bool:
    """Whether the entry gets its original outcome, whatever has changed since."""
    return isinstance(entry, Once) and ctx.app.store.state.remembers(entry.key)


async def commit_drain(ctx: RequestContext[Any], target: Target, entry: Entry) -> Outcome:
    """Check and commit an entry that drains the target in the requested namespace."""

    async def check_and_commit() -> Outcome:
        if not is_retry(ctx, entry):
            check_headroom(ctx, ctx.namespace_name, target)
        return await ctx.app.store.execute(entry)

    return await in_turn(ctx, check_and_commit)
