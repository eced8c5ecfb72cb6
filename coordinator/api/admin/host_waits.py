"""Waits for the result of a host's drains, and turns it into a response."""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

from aiohttp import web

from coordinator.api.admin.host_views import read_host
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.problems import ApiError
from coordinator.api.schemas.hosts import HostSummary
from coordinator.core.drains.decisions.counted_failures import age_s
from coordinator.core.failures.trackers.tasks import FAILING_MIN_S
from coordinator.core.queries.drains import DrainResult
from shard_coordinator._support.action_warnings import backed_off_executors
from shard_coordinator._support.drain_waits import SETTLE_S, wait_result

POLL_S: Final = 0.25
"""How often a waiting request reads the drains. The heartbeats that change them wake no watch."""

_ORDER_AT_TIMEOUT: Final = ("lost", "failing", "unknown", "pending", "ok")
"""Once the time is up, harm in one namespace is reported although another has no result yet."""

_NAMED_MAX: Final = 10


async def respond_with_result(
    ctx: RequestContext[Any], *, is_strict: bool, warnings: Iterable[str] = ()
) -> web.Response:
    """Wait for up to `wait`. Respond 200 for a success and 202 for no result yet, or raise."""
    summary, result = await _wait_for_result(ctx, is_strict=is_strict)
    summary.warnings.extend(warnings)
    if result in ("lost", "failing"):
        backoffs = _describe_backoffs(summary) if is_strict else []
        raise ApiError("drain_failed", "; ".join([*backoffs, *summary.warnings][:_NAMED_MAX]))
    if result == "unknown":
        detail = "a drain began before the upgrade, and has no result; undrain the host and repeat"
        raise ApiError("conflict", detail)
    return ctx.respond(summary, 200 if result == "ok" else 202)


async def _wait_for_result(ctx: RequestContext[Any], *, is_strict: bool) -> tuple[HostSummary, str]:
    clock, deadline = ctx.app.clock, ctx.received_at + ctx.wait_s
    occupied = set[str]()  # the namespaces that had shards on the host at the last reading
    while True:
        reading = await read_host(ctx)
        summary, drains = reading.summary, reading.results
        _require_namespaces(summary, occupied)
        _require_drains(summary)
        occupied = {part.namespace for part in summary.namespaces if part.shards}
        has_backoffs = any(drain.backed_off for drain in drains)
        result = wait_result(
            summary.result, is_strict=is_strict, has_backoffs=has_backoffs, has_settled=False
        )
        if result != "pending":
            return summary, result
        if (left_s := deadline - clock.monotonic()) <= 0:
            finals = [final_result(drain, clock.wall_ms(), is_strict=is_strict) for drain in drains]
            return summary, min(finals, key=_ORDER_AT_TIMEOUT.index)
        with ctx.app.polls.slot():
            await asyncio.sleep(min(POLL_S, left_s))


def final_result(result: DrainResult, at_ms: int, *, is_strict: bool = False) -> str:
    """One drain's result at the end of a request's wait.

    A lasting failure counts even while shards are left. The drain may be waiting for it, and the
    caller would go on repeating its request. `shardctl` ends such a wait with its own timeout.
    """
    if result.failing_s >= FAILING_MIN_S:
        return "failing"
    finished_ms = result.drain.finished_ms
    return wait_result(
        result.result,
        is_strict=is_strict,
        has_backoffs=bool(result.backed_off),
        has_settled=finished_ms is not None and age_s(finished_ms, at_ms) >= SETTLE_S,
    )


def _describe_backoffs(summary: HostSummary) -> list[str]:
    return [
        f"{part.namespace}: {backed_off_executors(part.drain.backed_off)}"
        for part in summary.namespaces
        if part.drain is not None and part.drain.backed_off
    ]


def _require_drains(summary: HostSummary) -> None:
    if summary.state == "active":
        names = [part.namespace for part in summary.namespaces if part.drain is None]
        where = f" in {', '.join(names[:_NAMED_MAX])}" if names else ""
        raise ApiError("conflict", f"host {summary.host!r} has no drain{where}; drain it first")


def _require_namespaces(summary: HostSummary, names: set[str]) -> None:
    if deleted := names - {part.namespace for part in summary.namespaces}:
        detail = f"namespace {min(deleted)!r} was deleted, and its shards may still be stopping"
        raise ApiError("conflict", detail)
