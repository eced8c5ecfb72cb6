"""Finds lasting trouble in a node's own statistics, for `GET /v1/cluster`.

The conditions are those of the shipped alerts. Each must hold in several consecutive periods, so an
election or a restart causes no warning, and a warning ends one period after its cause.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from coordinator.core.histogram import Histogram
from coordinator.store.stats import NodeStats

PERIOD_S: Final = 10.0
PERIODS: Final = 6

_LATE_LOOP_S: Final = 0.25
_SLOW_COMMIT_S: Final = 0.5
_SLOW_SYNC_S: Final = 0.25
_SLOW_DISK: Final = f"its disk takes over {_SLOW_SYNC_S:g} s to sync the journal"
_SLOW_SHARE: Final = 0.01
_FAILED_SHARE: Final = 0.02
_REFUSED_SHARE: Final = 0.05
_TURNED_AWAY_PER_S: Final = 0.5
_NEAR_LIMIT_SHARE: Final = 0.8
_LEADERSHIPS: Final = 3
_CHECK_ROUTES: Final = ("/leader", "/readyz")
"""For a load balancer's checks, a 503 is an ordinary response."""
_NO_OWNER: Final = ("/v1/namespaces/{namespace}/shards/{key}/owner", 503)
"""A shard without an owner is no fault of the node. The namespace's conditions cover it."""


class _Totals(NamedTuple):
    """Counts since the node started, or in one period."""

    ticks: int
    late_ticks: int
    syncs: int
    slow_syncs: int
    commits: int
    slow_commits: int
    requests: int
    failed_requests: int
    heartbeats: int
    refused_heartbeats: int
    turned_away: int
    leaderships: int


class Symptoms:
    """Compares a node's statistics from period to period."""

    def __init__(self, stats: NodeStats) -> None:
        self._stats = stats
        self._totals = _read_totals(stats)
        self._read_at = stats.monotonic()
        self._streaks: Counter[str] = Counter()
        self._periods: deque[_Totals] = deque(maxlen=PERIODS)

    def update(self, now: float) -> None:
        """Set `NodeStats.warnings` and `notices`, if a period has ended."""
        if now - self._read_at < PERIOD_S:
            return
        totals = _read_totals(self._stats)
        period = _Totals(*(new - old for new, old in zip(totals, self._totals, strict=True)))
        found = _find(period, now - self._read_at, self._stats.limit_use())
        self._totals, self._read_at = totals, now
        self._streaks = Counter({text: self._streaks[text] + 1 for text in found})
        self._periods.append(period)
        warnings = [text for text, streak in self._streaks.items() if streak >= PERIODS]
        if sum(recent.leaderships for recent in self._periods) >= _LEADERSHIPS:
            warnings.append("it keeps gaining and losing the leadership")
        self._stats.warnings = warnings
        # A quiet cluster does not sync in every period, so its slow disk causes no warning.
        last = next((recent for recent in reversed(self._periods) if recent.syncs), period)
        is_disk_slow = last.slow_syncs > last.syncs / 2
        self._stats.notices = [_SLOW_DISK] if is_disk_slow and _SLOW_DISK not in warnings else []


def _find(period: _Totals, length_s: float, limit_use: float) -> Iterator[str]:
    if period.slow_syncs > _SLOW_SHARE * period.syncs:
        yield _SLOW_DISK
    if period.late_ticks > _SLOW_SHARE * period.ticks:
        yield f"its event loop keeps stalling for over {_LATE_LOOP_S:g} s"
    if period.slow_commits > _SLOW_SHARE * period.commits:
        yield f"commits keep taking over {_SLOW_COMMIT_S:g} s"
    if period.failed_requests > _FAILED_SHARE * period.requests:
        yield f"over {_FAILED_SHARE:.0%} of its responses are 5xx"
    if period.refused_heartbeats > _REFUSED_SHARE * period.heartbeats:
        yield f"it rejects over {_REFUSED_SHARE:.0%} of the heartbeats"
    if period.turned_away > _TURNED_AWAY_PER_S * length_s:
        yield "it keeps rejecting a client's token or request rate"
    if limit_use > _NEAR_LIMIT_SHARE:
        yield "it is near its limit of connections or long polls"


def _read_totals(stats: NodeStats) -> _Totals:
    responses = [(key, n) for key, n in stats.responses.items() if key[0] not in _CHECK_ROUTES]
    heartbeats = [(code, n) for (route, code), n in responses if route.endswith("/heartbeat")]
    return _Totals(
        ticks=sum(stats.loop_lag.counts),
        late_ticks=_count_above(stats.loop_lag, _LATE_LOOP_S),
        syncs=sum(stats.syncs.counts),
        slow_syncs=_count_above(stats.syncs, _SLOW_SYNC_S),
        commits=sum(stats.commits.counts),
        slow_commits=_count_above(stats.commits, _SLOW_COMMIT_S),
        requests=sum(count for _, count in responses),
        failed_requests=sum(
            count for key, count in responses if key[1] >= 500 and key != _NO_OWNER
        ),
        heartbeats=sum(count for _, count in heartbeats),
        refused_heartbeats=sum(count for code, count in heartbeats if 400 <= code < 500),
        turned_away=stats.rejected.total(),
        leaderships=stats.leaderships,
    )


def _count_above(histogram: Histogram, bound_s: float) -> int:
    return sum(histogram.counts[bisect_left(histogram.bounds_s, bound_s) + 1 :])
