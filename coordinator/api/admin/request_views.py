"""Builds the views of the requests that executors and their shards have recently served."""

from collections.abc import Iterable, Sequence
from typing import Any

from coordinator.core.failures.trackers.last_errors import ERROR_CHARS_MAX, one_line
from coordinator.core.model.reports import RecentRequests, RequestsReport
from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import ExecutorRequestsView, RequestsView, ShardRequestsView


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
    namespace: NamespaceState,
    soft: SoftState | None,
    executor: str,
    now: float,
    *,
    lists_shards: bool = False,
) -> ExecutorRequestsView | None:
    """Describe an executor's requests, if it has a current report of any."""
    if soft is None or (report := soft.requests.current(namespace, executor, now)) is None:
        return None
    shards = listed_shards(namespace, soft, executor, now)
    slowest, most_failing = _slowest(shards), _most_failing(shards)
    return ExecutorRequestsView(
        **_figures(report, report.recent),
        streams=report.streams,
        slowest=next(iter(slowest), None),
        most_failing=next(iter(most_failing), None),
        shards=[*{one.key: one for one in most_failing + slowest}.values()] if lists_shards else [],
    )


def listed_shards(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float
) -> list[ShardRequestsView]:
    """Describe the shards that the executor lists, and still owns."""
    if (report := soft.requests.current(namespace, executor, now)) is None:
        return []
    owned = namespace.owned(executor)
    return [_shard_view(report, executor, key) for key in report.shards if key in owned]


def error_rate(view: RequestsView) -> float:
    """Errors per second. Their numbers cannot be compared, because executors' windows differ."""
    return view.errors / max(1.0, view.window_s)


def total_of(views: Sequence[RequestsView]) -> RequestsView:
    """Add up the figures of at least one shard or executor. Latencies are weighted by traffic."""
    per_s, errors_per_s = sum(one.per_s for one in views), sum(map(error_rate, views))
    means = [
        (one.mean_s, one.per_s + one.running / max(1.0, one.window_s))
        for one in views
        if one.mean_s is not None
    ]
    weight = sum(rate for _, rate in means)
    return RequestsView(
        window_s=max(one.window_s for one in views),
        per_s=per_s,
        errors=sum(one.errors for one in views),
        error_ratio=_share(errors_per_s, per_s),
        mean_s=sum(mean_s * rate for mean_s, rate in means) / weight if weight else None,
        max_s=max((one.max_s for one in views if one.max_s is not None), default=None),
        median_shard_s=None,
        running=sum(one.running for one in views),
    )


def _share(errors: float, count: float) -> float | None:
    """A caller can report the error of a request that has ended before the window."""
    return errors / max(errors, count) if errors or count else None


def _slowest(shards: Iterable[ShardRequestsView]) -> list[ShardRequestsView]:
    timed = (one for one in shards if one.mean_s is not None)
    return sorted(timed, key=lambda one: (-(one.mean_s or 0.0), one.key))


def _most_failing(shards: Iterable[ShardRequestsView]) -> list[ShardRequestsView]:
    failing = (one for one in shards if one.errors)
    return sorted(failing, key=lambda one: (-one.errors, one.key))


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
        "error_ratio": _share(recent.errors, recent.count),
        "mean_s": recent.total_s / recent.timed if recent.timed else None,
        "max_s": recent.max_s if recent.timed else None,
        "median_shard_s": report.median_shard_s,
        "running": recent.running,
    }
