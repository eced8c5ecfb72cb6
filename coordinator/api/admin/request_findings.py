"""Tells a slow or failing executor from a slow or failing shard, for the dashboard.

A plain list of the slowest shards would have only those of one slow host. So an executor whose
shards share a fault is one finding, and a shard is listed only if it is much worse than its
executor. The *level* of a figure is the value that most of an executor's shards reach, or at least
ten of them. The median alone would rise late, because it includes shards that were last used
before the fault.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import nlargest, nsmallest
from math import ceil, log
from typing import Final, NamedTuple

from coordinator.api.admin.request_views import error_rate, total_of
from coordinator.api.schemas.charts import RequestFinding
from coordinator.core.planner import Incremental
from shard_coordinator.views import ExecutorRequestsView, ShardRequestsView

LISTED_MAX: Final = 10  # of the slowest shards, and as many of the most failing, as in a report
FINDINGS_MAX: Final = 4  # of hosts and executors, and as many of shards
_SHARDS_MIN: Final = 3  # with fewer, an executor's fault cannot be told from its shards'
_MUCH_WORSE: Final = 3.0
_SLOWER_BY_S: Final = 0.1
_FAILING_RATIO: Final = 0.05
_HANGS_S: Final = 5.0  # such a shard is a finding even if all others wait as long
_TIE_RATIO: Final = 1.25
_SHARD_WORK: Final = 5


@dataclass(slots=True)
class Reporter:
    """An executor with a current report of its requests."""

    name: str
    host: str
    pool: str
    requests: ExecutorRequestsView
    shards: list[ShardRequestsView]
    level_s: float = field(init=False)
    error_level: float = field(init=False)
    usual_s: float = 0.0
    """The level of latency of its pool's healthy executors."""

    def __post_init__(self) -> None:
        means = nlargest(LISTED_MAX, (one.mean_s or 0.0 for one in self.shards))
        tenth_s = means[-1] if len(means) == LISTED_MAX else 0.0
        self.level_s = max(self.requests.median_shard_s or 0.0, tenth_s)
        most = min(LISTED_MAX, len(self.shards) // 2 + 1)
        ratios = nlargest(most, (one.error_ratio or 0.0 for one in self.shards))
        self.error_level = ratios[-1] if ratios else 0.0

    @property
    def is_slow(self) -> bool:
        """Whether many of its shards are much slower than those of other executors."""
        return len(self.shards) >= _SHARDS_MIN and _is_much_slower(self.level_s, self.usual_s)

    @property
    def is_failing(self) -> bool:
        """Whether many of its shards fail, and these have much of its traffic."""
        is_typical = _MUCH_WORSE * (self.requests.error_ratio or 0.0) >= self.error_level
        return len(self.shards) >= _SHARDS_MIN and self.error_level >= _FAILING_RATIO and is_typical

    @property
    def fault(self) -> str | None:
        """The value of `ExecutorColumn.request_fault`."""
        return "with_errors" if self.is_failing else "slow" if self.is_slow else None


class WorstRequests(NamedTuple):
    """The fields of `PlacementResponse` that describe the worst requests."""

    findings: list[RequestFinding]
    finding_count: int
    shards: list[ShardRequestsView]
    are_cut: bool


def find_worst(reporters: list[Reporter]) -> Incremental[WorstRequests]:
    """Select the findings, and the shards that are not just part of their executor's."""
    _set_usual(reporters)
    timed, failing, of_shards = [], [], list[RequestFinding]()
    for reporter in reporters:
        for shard, has_own_latency, has_own_errors in _own_figures(reporter):
            timed += [shard] * has_own_latency
            failing += [shard] * has_own_errors
            usual_s = min(reporter.level_s, reporter.usual_s)
            is_slow = has_own_latency and _stands_out(shard, usual_s)
            is_failing = has_own_errors and (shard.error_ratio or 0.0) >= _FAILING_RATIO
            if is_slow or is_failing:
                of_shards.append(_of_shard(shard, usual_s, is_slow=is_slow, is_failing=is_failing))
        yield _SHARD_WORK * len(reporter.shards)
    of_executors = _of_executors(reporters)
    worst = (*_worst(failing, error_rate), *_worst(timed, lambda one: one.mean_s or 0.0))
    yield len(timed) + len(failing)
    return WorstRequests(
        findings=[*_first(of_executors), *_first(of_shards)],
        finding_count=len(of_executors) + len(of_shards),
        shards=[*{one.key: one for one in worst}.values()],
        are_cut=max(len(timed), len(failing)) >= LISTED_MAX,
    )


def _set_usual(reporters: list[Reporter]) -> None:
    """Take the lowest third's level, so that two slow hosts of three are both found."""
    levels = defaultdict[str, list[float]](list)
    for one in reporters:
        if one.level_s:
            levels[one.pool].append(one.level_s)
    usual = {pool: sorted(of_pool)[(len(of_pool) - 1) // 3] for pool, of_pool in levels.items()}
    for one in reporters:
        one.usual_s = usual.get(one.pool, 0.0)


def _is_much_slower(latency_s: float, usual_s: float) -> bool:
    return latency_s >= max(_MUCH_WORSE * usual_s, usual_s + _SLOWER_BY_S)


def _stands_out(shard: ShardRequestsView, usual_s: float) -> bool:
    mean_s = shard.mean_s or 0.0
    return _is_much_slower(mean_s, usual_s) or (shard.running > 0 and mean_s >= _HANGS_S)


def _own_figures(reporter: Reporter) -> Iterable[tuple[ShardRequestsView, bool, bool]]:
    """Yield each shard, and whether it has a latency and errors that its executor does not explain.

    Requests that wait also time out, so a slow executor explains the errors of its slow shards.
    """
    is_slow, is_failing = reporter.is_slow, reporter.is_failing
    for shard in reporter.shards:
        mean_s, ratio = shard.mean_s or 0.0, shard.error_ratio or 0.0
        shares_latency = is_slow and not _is_much_slower(mean_s, reporter.level_s)
        shares_errors = is_failing and ratio < _MUCH_WORSE * reporter.error_level
        has_timeouts = shares_latency and shard.running > 0
        has_own_errors = shard.errors > 0 and not (shares_errors or has_timeouts)
        yield shard, shard.mean_s is not None and not shares_latency, has_own_errors


def _of_shard(
    shard: ShardRequestsView, usual_s: float, *, is_slow: bool, is_failing: bool
) -> RequestFinding:
    return RequestFinding(
        kind="shard",
        name=shard.key,
        executors=[shard.executor],
        latency_s=shard.mean_s if is_slow else None,
        usual_s=usual_s,
        is_failing=is_failing,
        requests=total_of([shard]),
        last_error=shard.last_error,
    )


def _of_executors(reporters: list[Reporter]) -> list[RequestFinding]:
    """One finding for a host on which most executors have a fault, and one for each other."""
    by_host = defaultdict[str, list[Reporter]](list)
    for one in reporters:
        by_host[one.host].append(one)
    findings = []
    for host, on_host in by_host.items():
        faulty = [one for one in on_host if one.fault]
        if host and 2 * len(faulty) > len(on_host):
            findings.append(_of_group("host", host, faulty))
        else:
            findings += [_of_group("executor", one.name, [one]) for one in faulty]
    return findings


def _of_group(kind: str, name: str, group: list[Reporter]) -> RequestFinding:
    failing = (one.requests.most_failing for one in group)
    return RequestFinding(
        kind=kind,
        name=name,
        executors=sorted(one.name for one in group),
        latency_s=max((one.level_s for one in group if one.is_slow), default=None),
        usual_s=group[0].usual_s,
        is_failing=any(one.is_failing for one in group),
        requests=total_of([one.requests for one in group]),
        last_error=next((shard.last_error for shard in failing if shard), ""),
    )


def _first(findings: list[RequestFinding]) -> list[RequestFinding]:
    """Those that hang, then those that fail, then the slow ones. Coarse ranks keep them steady."""

    def rank(one: RequestFinding) -> tuple[bool, int, int, str]:
        latency_s = one.latency_s or _SLOWER_BY_S
        hangs = one.requests.running > 0 and latency_s >= _HANGS_S
        failing = ceil(_MUCH_WORSE * (one.requests.error_ratio or 0.0)) if one.is_failing else 0
        return not hangs, -failing, -round(log(latency_s, _MUCH_WORSE)), one.name

    return nsmallest(FINDINGS_MAX, findings, key=rank)


def _worst(
    shards: list[ShardRequestsView], figure: Callable[[ShardRequestsView], float]
) -> list[ShardRequestsView]:
    """The shards with the highest figures. Keys decide among those that are near the last place.

    Otherwise each refresh would list other shards of a group whose figures are about equal.
    """
    worst = nlargest(LISTED_MAX, shards, key=figure)
    if len(shards) > LISTED_MAX:
        last = figure(worst[-1])
        worst = [one for one in worst if figure(one) > last * _TIE_RATIO]
        tied = (one for one in shards if last / _TIE_RATIO <= figure(one) <= last * _TIE_RATIO)
        worst += nsmallest(LISTED_MAX - len(worst), tied, key=lambda one: one.key)
    return sorted(worst, key=lambda one: (-figure(one), one.key))
