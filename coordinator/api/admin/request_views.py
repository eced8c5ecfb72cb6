"""Builds the views of the requests that executors and their shards have recently served."""

from collections.abc import Iterable
from heapq import nsmallest
from typing import Any

from coordinator.core.failures.trackers.last_errors import ERROR_CHARS_MAX, one_line
from coordinator.core.model.reports import RecentRequests, RequestsReport
from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import ExecutorRequestsView, ShardRequestsView


def shard_requests(
    namespace: NamespaceState, soft: SoftState | None, shard: Shard, now: float
) -> ShardRequestsView | None:
    """Describe a shard's requests, if its owner lists it."""
    owner = shard.executor or ""
    report = None if soft is None else soft.requests.current(namespace, owner, now)
    if report is None or shard.key not in report.shards:
        return None
    return _shard_view(report, owner, shard.key)


def executor_requests(
    namespace: NamespaceState, soft: SoftState | None, executor: str, now: float
) -> ExecutorRequestsView | None:
    """Describe an executor's requests, if it has a current report of any."""
    if soft is None or (report := soft.requests.current(namespace, executor, now)) is None:
        return None
    shards = listed_shards(namespace, soft, executor, now)
    return ExecutorRequestsView(
        **_figures(report, report.recent),
        slowest=next(iter(slowest(shards, 1)), None),
        most_failing=next(iter(most_failing(shards, 1)), None),
    )


def listed_shards(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float
) -> list[ShardRequestsView]:
    """Describe the shards that the executor lists, and still owns."""
    if (report := soft.requests.current(namespace, executor, now)) is None:
        return []
    owned = namespace.owned(executor)
    return [_shard_view(report, executor, key) for key in report.shards if key in owned]


def slowest(shards: Iterable[ShardRequestsView], count: int) -> list[ShardRequestsView]:
    """The shards with the highest mean latency."""
    timed = (one for one in shards if one.mean_s is not None)
    return nsmallest(count, timed, key=lambda one: (-(one.mean_s or 0.0), one.key))


def most_failing(shards: Iterable[ShardRequestsView], count: int) -> list[ShardRequestsView]:
    """The shards with the most errors."""
    failing = (one for one in shards if one.errors)
    return nsmallest(count, failing, key=lambda one: (-one.errors, one.key))


def _shard_view(report: RequestsReport, executor: str, key: str) -> ShardRequestsView:
    recent = report.shards[key]
    error = one_line(recent.error, ERROR_CHARS_MAX)
    figures = _figures(report, recent)
    return ShardRequestsView(**figures, key=key, executor=executor, last_error=error)


def _figures(report: RequestsReport, recent: RecentRequests) -> dict[str, Any]:
    return {
        "window_s": report.window_s,
        "per_s": recent.count / max(1.0, report.window_s),
        "errors": recent.errors,
        "error_ratio": min(1.0, recent.errors / recent.count) if recent.count else None,
        "mean_s": recent.total_s / recent.timed if recent.timed else None,
        "max_s": recent.max_s if recent.timed else None,
        "median_shard_s": report.median_shard_s,
    }
