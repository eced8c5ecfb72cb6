"""Finds what the drained hosts and zones of one namespace still run in the others."""

from collections.abc import Iterator, Sequence
from heapq import nsmallest
from typing import Any, Final

from coordinator.api.admin.awaited_work import shown_status
from coordinator.api.admin.host_views import NAMESPACE_WORK
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.schemas.executors import NamespaceUse, UseElsewhere
from coordinator.core.model.actions import Drain, Target
from coordinator.core.model.types import TargetKind
from coordinator.core.planner import Incremental
from coordinator.core.state.namespace import NamespaceState

LISTED_MAX: Final = 10
_EXECUTOR_WORK: Final = 10
"""The cost of reading one executor, in the unit of `Incremental`."""


def find_uses_elsewhere(
    ctx: RequestContext[Any], drains: Sequence[Drain]
) -> Incremental[list[UseElsewhere]]:
    """Describe the targets of these drains in the other namespaces that the caller may see."""
    uses: dict[Target, list[NamespaceUse]] = {
        (drain.kind, drain.target): [] for drain in drains if drain.kind is not TargetKind.EXECUTOR
    }
    if not uses:
        return []
    own = ctx.namespace.info.name
    for name, namespace in [*ctx.app.store.state.namespaces.items()]:
        if name != own and ctx.caller.namespaces.admits(name):
            for target in _locations(namespace):
                if target in uses and (use := _use_of(ctx, namespace, target)):
                    uses[target].append(use)
        yield NAMESPACE_WORK + _EXECUTOR_WORK * len(namespace.executors)
    return [
        UseElsewhere(
            target=f"{kind}/{name}",
            namespace_count=len(found),
            namespaces=nsmallest(LISTED_MAX, found, key=lambda use: (-use.shards, use.namespace)),
        )
        for (kind, name), found in uses.items()
        if found
    ]


def _locations(namespace: NamespaceState) -> Iterator[Target]:
    for kind in (TargetKind.HOST, TargetKind.ZONE):
        yield from ((kind, name) for name in namespace.locations(kind))


def _use_of(
    ctx: RequestContext[Any], namespace: NamespaceState, target: Target
) -> NamespaceUse | None:
    """Return None if each executor there is drained. Any other can get a shard at any time."""
    leader_view, now = ctx.app.leader.view(namespace.info.name), ctx.app.clock.monotonic()
    soft = None if leader_view is None else leader_view[1]
    in_use = [
        executor
        for executor in namespace.covered(target)
        if shown_status(namespace, soft, executor, now) != "drained"
    ]
    if not in_use:
        return None
    return NamespaceUse(
        namespace=namespace.info.name,
        shards=sum(len(namespace.owned(executor.id)) for executor in in_use),
        is_draining=all(namespace.drain_of(executor) for executor in in_use),
    )
