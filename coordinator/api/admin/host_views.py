"""Describes a host in all namespaces."""

from dataclasses import dataclass
from typing import Any, Final

from coordinator.api.admin.drain_views import DrainReader
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.schemas.hosts import HostInNamespace, HostState, HostSummary
from coordinator.core.model.actions import Drain
from coordinator.core.model.types import TargetKind
from coordinator.core.planner import Incremental
from coordinator.core.queries.drains import DrainResult, Result, may_get_claims
from coordinator.core.state.namespace import NamespaceState
from coordinator.leader.plan_worker import run_cooperatively

NAMESPACE_WORK: Final = 20
"""The cost of looking for a host in one namespace, in the unit of `Incremental`."""

_STATE_ORDER: Final = ("blocked", "draining", "drained")
_RESULT_ORDER: Final = ("pending", "lost", "failing", "unknown", "starting", "restored", "ok")
"""A host has the first state and the first result that any of its drains has."""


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
    target, all_drains = (TargetKind.HOST, ctx.host), list[Drain]()
    parts, results = list[HostInNamespace](), list[DrainResult]()
    for name, namespace in sorted(ctx.app.store.state.namespaces.items()):
        yield NAMESPACE_WORK
        drain, view = namespace.drains.get(target), None
        executors = [executor.id for executor in namespace.covered(target)]
        if drain is not None:
            all_drains.append(drain)
        if not _is_involved(ctx, namespace, drain, executors):
            continue
        if (leader_view := ctx.app.leader.view(name)) is None:
            continue  # it was deleted between two slices
        if drain is not None:
            ((result, view),) = yield from DrainReader(ctx, *leader_view).read([drain])
            results.append(result)
        shards = sum(len(namespace.owned(executor)) for executor in executors)
        parts.append(
            HostInNamespace(namespace=name, executors=executors, shards=shards, drain=view)
        )
    return HostReading(_summarize(ctx.host, parts, all_drains), results)


def _is_involved(
    ctx: RequestContext[Any], namespace: NamespaceState, drain: Drain | None, executors: list[str]
) -> bool:
    """Whether the host runs shards of the namespace, has run some, or may yet report some."""
    if executors or (drain is not None and drain.moved):
        return True
    if drain is None or namespace.info.window is None:
        return False
    leader_view = ctx.app.leader.view(namespace.info.name)
    return leader_view is not None and may_get_claims(*leader_view, ctx.app.clock.monotonic())


def _first[T: str](order: tuple[T, ...], present: set[str]) -> T:
    return next(value for value in order if value in present)


def _summarize(host: str, parts: list[HostInNamespace], all_drains: list[Drain]) -> HostSummary:
    drains = {part.namespace: part.drain for part in parts if part.drain is not None}
    views = drains.values()
    state: HostState = "active"
    result: Result = "pending"
    if all_drains and len(drains) == len(parts):
        state = _first(_STATE_ORDER, {"drained", *(one.state for one in views)})
        # Before a restore, the host may have run shards of namespaces that are not among the parts.
        at_best: Result = "restored" if any(one.is_restored for one in all_drains) else "ok"
        result = _first(_RESULT_ORDER, {at_best, *(one.result for one in views)})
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
