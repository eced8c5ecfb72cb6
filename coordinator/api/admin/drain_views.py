"""Describes drains for operators, in slices."""

from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import islice
from typing import Any, Final

from coordinator.api.admin.action_warnings import known_locations, no_executors
from coordinator.api.admin.awaited_work import oldest, work_of_executor
from coordinator.api.admin.leader_state import soft_state_if_leader
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.schemas.executors import DrainState
from coordinator.core.drains.decisions.pace import failing_in_flight
from coordinator.core.model.actions import Drain, Target
from coordinator.core.planner import Incremental
from coordinator.core.queries.blocked_shards import BlockedShards
from coordinator.core.queries.drains import DrainResult, drain_results
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader.plan_worker import run_cooperatively
from shard_coordinator._support.plurals import counted
from shard_coordinator.views import BlockedShard, DrainView

SUGGESTIONS_MAX: Final = 3
"""In a list, only so many drains without executors get a similar name suggested. Each suggestion
reads all hosts, and the older drains are mostly those of deleted machines."""

_BACKED_OFF_MAX: Final = 10

_VIEW_WORK: Final = 50
"""The cost of building one view, in the unit of `Incremental`."""


async def drain_views(ctx: RequestContext[Any], drains: Sequence[Drain]) -> list[DrainView]:
    """Describe drains of the requested namespace, which are given oldest first."""
    reader = DrainReader(ctx, ctx.namespace, soft_state_if_leader(ctx))
    return [view for _, view in await run_cooperatively(reader.read(drains))]


class DrainReader:
    """Reads once what all drains of a namespace share."""

    def __init__(
        self, ctx: RequestContext[Any], namespace: NamespaceState, soft: SoftState | None
    ) -> None:
        self._namespace, self._soft = namespace, soft
        self._namespaces = ctx.app.store.state.namespaces
        self._now, self._at_ms = ctx.app.clock.monotonic(), ctx.app.clock.wall_ms()
        self._blocked = BlockedShards(namespace, soft)
        failing = () if soft is None else failing_in_flight(namespace, soft, self._at_ms)
        self._failures_fill_limit = len(failing) == namespace.info.policy.drain_in_flight

    def read(self, drains: Sequence[Drain]) -> Incremental[list[tuple[DrainResult, DrainView]]]:
        """Return the result and the view of each drain."""
        namespace, pairs = self._namespace, []
        results = yield from drain_results(namespace, self._soft, drains, self._now, self._at_ms)
        unmatched = (drain.id for drain in reversed(drains) if self._may_be_misspelt(drain))
        with_suggestion = {*islice(unmatched, SUGGESTIONS_MAX)}
        for result in results:
            warnings = [*self._warnings(result, suggest=result.drain.id in with_suggestion)]
            pairs.append((result, (yield from self._view(result, warnings))))
        return pairs

    def _may_be_misspelt(self, drain: Drain) -> bool:
        is_used_here = drain.moved or drain.target in self._namespace.locations(drain.kind)
        return not is_used_here and (drain.kind, drain.target) not in self._known_locations

    @cached_property
    def _known_locations(self) -> set[Target]:
        return known_locations(self._namespaces)

    def _warnings(self, result: DrainResult, *, suggest: bool) -> Iterator[str]:
        drain = result.drain
        if self._may_be_misspelt(drain):
            yield from no_executors(self._namespace, (drain.kind, drain.target), suggest=suggest)
        if result.lost:
            yield (
                f"{counted(result.lost, 'shard')} did not stop cleanly, so state may be lost: see"
                " the `stop_failed`, `executor_lost` and `shards_inherited` events"
            )
        if result.failing:
            verbs = "fails or has" if result.failing == 1 else "fail or have"
            counts = {
                "shard list --health failing": result.failing - result.ownerless,
                "executor list": result.ownerless,
            }
            ctl = f"shardctl -n {self._namespace.info.name}"
            lists = " and ".join(f"`{ctl} {command}`" for command in counts if counts[command])
            subject = counted(result.failing, "moved shard")
            yield f"{subject} {verbs} no responsive owner: see {lists}"
        if result.left and self._failures_fill_limit:
            yield "the drain waits for moved shards that fail, for up to 5 minutes each"

    def _view(self, result: DrainResult, warnings: list[str]) -> Incremental[DrainView]:
        namespace, soft, now, drain = self._namespace, self._soft, self._now, result.drain
        covered = namespace.covered((drain.kind, drain.target))
        waiting = [work for one in covered for work in work_of_executor(namespace, soft, one, now)]
        blocked_count, blocked = yield from self._blocked.find(covered)
        yield _VIEW_WORK
        state: DrainState = "blocked" if 0 < result.left == blocked_count else "draining"
        return DrainView(
            id=drain.id,
            target=f"{drain.kind}/{drain.target}",
            reason=drain.reason,
            by=drain.by,
            since=timestamp(drain.since_ms),
            until=None if drain.until_ms is None else timestamp(drain.until_ms),
            finished_at=None if drain.finished_ms is None else timestamp(drain.finished_ms),
            state="drained" if result.is_drained else state,
            result=result.result,
            shards_left=result.left,
            shards_moved=drain.moved,
            shards_lost=result.lost,
            shards_starting=result.starting,
            starting=[*result.starting_keys],
            shards_failing=result.failing,
            shards_failed_once=result.failed_once,
            backed_off=[*result.backed_off[:_BACKED_OFF_MAX]],
            blocked=[BlockedShard(key=key, reason=reason) for key, reason in blocked],
            shards_waiting=sum(work.key is not None for work in waiting),
            waiting=oldest(waiting),
            warnings=warnings,
        )
