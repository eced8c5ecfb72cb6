"""Describes the progress of drains, in slices."""

from collections.abc import Iterable, Sequence
from math import inf
from typing import Any, Final

from coordinator.api.admin.action_warnings import DrainWarnings
from coordinator.api.admin.awaited_work import awaits_other_work, oldest, work_of_executor
from coordinator.api.admin.leader_state import soft_state_if_leader
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.schemas.executors import (
    BlockedShard,
    DrainView,
)
from coordinator.core.model.actions import Drain
from coordinator.core.model.shard import Shard
from coordinator.core.model.types import Executor
from coordinator.core.planner import Incremental
from coordinator.core.state.room import accepting, current_room
from coordinator.leader.plan_worker import run_cooperatively

BLOCKED_LISTED_MAX: Final = 100

_SLICE_SHARDS: Final = 1_000
_SHARD_WORK: Final = 5
_DRAIN_WORK: Final = 50


async def drain_views(ctx: RequestContext[Any], drains: Sequence[Drain]) -> list[DrainView]:
    """Describe the drains, which are given oldest first."""
    return await run_cooperatively(_DrainReader(ctx).views(drains))


class _DrainReader:
    """Reads once what all drains of a response share."""

    def __init__(self, ctx: RequestContext[Any]) -> None:
        self._namespace, self._soft = ctx.namespace, soft_state_if_leader(ctx)
        self._clock = ctx.app.clock
        self._warnings = DrainWarnings(ctx)
        self._has_target = any(map(ctx.namespace.accepts, ctx.namespace.executors.values()))
        room = current_room(ctx.namespace)
        self._limits = None if room is None else room.limits
        self._fits = {} if room is None else room.largest_fits(accepting(ctx.namespace))

    def views(self, drains: Sequence[Drain]) -> Incremental[list[DrainView]]:
        views = []
        for drain in reversed(drains):  # the newest get the suggestions of similar names
            views.append((yield from self._view(drain)))  # noqa: PERF401 - it yields
        return views[::-1]

    def _view(self, drain: Drain) -> Incremental[DrainView]:
        namespace, soft, now = self._namespace, self._soft, self._clock.monotonic()
        covered = namespace.covered((drain.kind, drain.target))
        left = sum(len(namespace.owned(one.id)) for one in covered)
        waiting = [work for one in covered for work in work_of_executor(namespace, soft, one, now)]
        is_drained = not left and (
            drain.finished_ms is not None
            or not any(awaits_other_work(namespace, soft, one, now) for one in covered)
        )
        warnings = self._warnings.of(drain)  # before any yield, so that they fit `is_drained`
        yield _DRAIN_WORK
        blocked_count, blocked = yield from self._find_blocked(covered)
        return DrainView(
            id=drain.id,
            target=f"{drain.kind}/{drain.target}",
            reason=drain.reason,
            by=drain.by,
            since=timestamp(drain.since_ms),
            until=None if drain.until_ms is None else timestamp(drain.until_ms),
            finished_at=None if drain.finished_ms is None else timestamp(drain.finished_ms),
            state="drained"
            if is_drained
            else "blocked"
            if 0 < left == blocked_count
            else "draining",
            shards_left=left,
            shards_moved=drain.moved,
            blocked=[BlockedShard(key=key, reason=reason) for key, reason in blocked],
            shards_waiting=sum(work.key is not None for work in waiting),
            waiting=oldest(waiting),
            warnings=warnings,
        )

    def _find_blocked(
        self, executors: Iterable[Executor]
    ) -> Incremental[tuple[int, list[tuple[str, str]]]]:
        """Count the shards that cannot move, and list the first keys with their reasons."""
        count, first = 0, list[tuple[str, str]]()
        for executor in executors:
            keys = self._keys_to_examine(executor.id)
            for start in range(0, len(keys), _SLICE_SHARDS):
                batch = keys[start : start + _SLICE_SHARDS]
                found = [
                    (shard.key, reason)
                    for shard in filter(None, map(self._namespace.shards.get, batch))
                    if shard.executor == executor.id and (reason := self._why_blocked(shard))
                ]
                count, first = count + len(found), sorted(first + found)[:BLOCKED_LISTED_MAX]
                yield _SHARD_WORK * len(batch)
        return count, first

    def _keys_to_examine(self, executor: str) -> list[str]:
        namespace, owned = self._namespace, self._namespace.owned(executor).keys()
        if self._has_target and min(self._fits.values(), default=inf) == inf:
            return [*(owned & namespace.pinned.keys()) | (owned & namespace.in_flight.keys())]
        return [*owned]

    def _why_blocked(self, shard: Shard) -> str:
        """Return why a drain cannot move the shard, or "" if it can."""
        key, limits = shard.key, self._limits
        if shard.overdue:
            return "release_overdue"
        if key in self._namespace.in_flight:
            return ""
        if shard.pin == shard.executor:
            return "pinned"
        if not self._has_target:
            return "no_target"
        fits = limits is None or limits.memory_of(key) <= self._fits[limits.pools.of_key(key)]
        return "" if fits else "no_room"
