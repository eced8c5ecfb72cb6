"""Describes the running work that moves and drains wait for. Only the leader knows it."""

from collections.abc import Iterable
from heapq import nsmallest
from typing import Final

from coordinator.api.schemas.data_plane import SchedulingStatus
from coordinator.core.model.actions import targets_of
from coordinator.core.model.reports import RunningWork
from coordinator.core.model.shard import Shard
from coordinator.core.model.types import Executor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import AwaitedWork

LISTED_MAX: Final = 10


def work_of_shard(soft: SoftState | None, shard: Shard, now: float) -> AwaitedWork | None:
    """Return the work that the shard's move waits for."""
    work = None if soft is None else soft.work.waiting_for(shard, now)
    return None if work is None else _view(shard.executor or "", shard.key, work)


def work_of_executor(
    namespace: NamespaceState, soft: SoftState | None, executor: Executor, now: float
) -> list[AwaitedWork]:
    """Return all work that the executor's moves and its drain wait for."""
    if soft is None:
        return []
    shards = namespace.outgoing(executor.id)
    views = [view for shard in shards if (view := work_of_shard(soft, shard, now))]
    other = soft.work.other_work(namespace, executor, now)
    if other is not None and other.count and _has_unfinished_drain(namespace, executor):
        views.append(_view(executor.id, None, other))
    return views


def oldest(views: Iterable[AwaitedWork]) -> list[AwaitedWork]:
    """Choose the entries to list."""
    return nsmallest(LISTED_MAX, views, key=lambda view: (-view.oldest_s, view.key or ""))


def awaits_other_work(
    namespace: NamespaceState, soft: SoftState | None, executor: Executor, now: float
) -> bool:
    """Whether the executor's drain may still wait for work that belongs to no shard."""
    return _has_unfinished_drain(namespace, executor) and (
        soft is None or soft.may_have_other_work(namespace, executor, now)
    )


def shown_status(
    namespace: NamespaceState, soft: SoftState | None, executor: Executor, now: float
) -> SchedulingStatus:
    """Return the status for operators: an executor is `drained` only once its work has ended."""
    status = namespace.status_of(executor)
    is_empty = status == "drained" and executor.id in namespace.executors
    return "draining" if is_empty and awaits_other_work(namespace, soft, executor, now) else status


def _has_unfinished_drain(namespace: NamespaceState, executor: Executor) -> bool:
    drains = filter(None, map(namespace.drains.get, targets_of(executor)))
    return any(drain.finished_ms is None for drain in drains)


def _view(executor: str, key: str | None, work: RunningWork) -> AwaitedWork:
    return AwaitedWork(
        executor=executor,
        key=key,
        count=work.count,
        oldest_s=work.oldest_s,
        what=work.what,
        left_s=work.left_s,
    )
