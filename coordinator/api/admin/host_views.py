"""Describes a host in all namespaces, and waits for the result of its drains."""

import asyncio
from dataclasses import dataclass
from typing import Any, Final, get_args

from aiohttp import web

from coordinator.api.admin.drain_views import DrainReader
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.problems import ApiError
from coordinator.api.schemas.hosts import HostInNamespace, HostState, HostSummary
from coordinator.core.model.types import TargetKind
from coordinator.core.planner import Incremental
from coordinator.core.queries.drains import DrainResult, Result, final_result, may_get_claims
from coordinator.leader.plan_worker import run_cooperatively
from shard_coordinator._support.action_warnings import backed_off_executors

POLL_S: Final = 0.25
"""How often a waiting request reads the drains. The heartbeats that change them wake no watch."""

NAMESPACE_WORK: Final = 20
"""The cost of looking for a host in one namespace, in the unit of `Incremental`."""

_NAMED_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class HostReading:
    """A host's view, and the results from which it was built."""

    summary: HostSummary
    results: list[DrainResult]


async def read_host(ctx: RequestContext[Any]) -> HostReading:
    """Describe the requested host. A deposed leader fails instead of giving an old answer."""
    await ctx.app.store.consensus.confirm_leadership()
    return await run_cooperatively(_read(ctx))


def _read(ctx: RequestContext[Any]) -> Incremental[HostReading]:
    target, has_drain = (TargetKind.HOST, ctx.host), False
    parts, results = list[HostInNamespace](), list[DrainResult]()
    for name, namespace in sorted(ctx.app.store.state.namespaces.items()):
        yield NAMESPACE_WORK
        drain, view = namespace.drains.get(target), None
        executors = [executor.id for executor in namespace.covered(target)]
        has_drain |= drain is not None
        # In a claim window, the host may run shards that it has not reported yet.
        is_involved = executors or (drain is not None and (drain.moved or namespace.info.window))
        if not is_involved or (leader_view := ctx.app.leader.view(name)) is None:
            continue
        has_moved = drain is not None and drain.moved
        if not (executors or has_moved or may_get_claims(*leader_view, ctx.app.clock.monotonic())):
            continue
        if drain is not None:
            ((result, view),) = yield from DrainReader(ctx, *leader_view).read([drain])
            results.append(result)
        shards = sum(len(namespace.owned(executor)) for executor in executors)
        parts.append(
            HostInNamespace(namespace=name, executors=executors, shards=shards, drain=view)
        )
    return HostReading(_summarize(ctx.host, parts, has_drain=has_drain), results)


def _summarize(host: str, parts: list[HostInNamespace], *, has_drain: bool) -> HostSummary:
    drains = {part.namespace: part.drain for part in parts if part.drain is not None}
    views = drains.values()
    state: HostState = "active"
    result: Result = "pending"
    if has_drain and len(drains) == len(parts):
        state = min((one.state for one in views), key=get_args(HostState).index, default="drained")
        result = min((one.result for one in views), key=get_args(Result).index, default="ok")
    return HostSummary(
        host=host,
        state=state,
        result=result,
        shards_left=sum(part.shards for part in parts),
        shards_moved=sum(view.shards_moved for view in views),
        shards_lost=sum(view.shards_lost for view in views),
        shards_starting=sum(view.shards_starting for view in views),
        shards_failing=sum(view.shards_failing for view in views),
        shards_failed_once=sum(view.shards_failed_once for view in views),
        warnings=[f"{name}: {text}" for name, view in drains.items() for text in view.warnings],
        namespaces=parts,
    )


async def respond_with_result(ctx: RequestContext[Any], *, is_strict: bool) -> web.Response:
    """Wait for up to `wait`. Respond 200 for a success and 202 for no result yet, or raise."""
    clock = ctx.app.clock
    deadline = ctx.received_at + ctx.wait_s
    occupied = set[str]()
    while True:
        reading = await read_host(ctx)
        summary, left_s = reading.summary, deadline - clock.monotonic()
        if deleted := occupied - {part.namespace for part in summary.namespaces}:
            detail = f"namespace {min(deleted)!r} was deleted, and its shards may still be stopping"
            raise ApiError("conflict", detail)
        occupied = {part.namespace for part in summary.namespaces if part.shards}
        _require_drains(summary)
        backoffs = _describe_backoffs(summary) if is_strict else []
        is_success = summary.result == "ok" and not backoffs
        if left_s <= 0 or is_success or summary.result in ("lost", "unknown"):
            break
        with ctx.app.polls.slot():
            await asyncio.sleep(min(POLL_S, left_s))
    finals = {final_result(one, clock.wall_ms(), is_strict=is_strict) for one in reading.results}
    if finals & {"lost", "failing"}:
        raise ApiError("drain_failed", "; ".join([*backoffs, *summary.warnings][:_NAMED_MAX]))
    if "unknown" in finals:
        detail = "a drain began before the upgrade, and has no result; undrain the host and repeat"
        raise ApiError("conflict", detail)
    return ctx.respond(summary, 202 if "pending" in finals else 200)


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
