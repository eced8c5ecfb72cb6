"""Counts an executor's requests, errors and durations, by method and by shard.

The counts of shards are kept in two generations, and the older one is dropped when a third begins.
Figures thus cover one to two generations, and an error is gone after that. A moving average would
never forget it, and a finer window would make each request or each report more expensive.

A request that hangs never ends, so a report also reads the ages of the running ones. They are not
added to a shard's mean, because a minute of quick requests would hide them for many more. While
they have waited longer on average than the ended ones took, they alone give the shard's latency.
"""

import heapq
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.wire.requests import RecentRequests, RequestsReport, RequestTotals

LONG_REQUEST_S: Final = 1.0
"""The age from which a running request has a latency, and fails if its caller leaves."""
OTHER_METHOD: Final = "other"
"""Stands for the methods beyond `_METHODS_MAX`, and for unknown ones."""

_GENERATION_S: Final = 40.0  # figures then cover a minute on average, and no error lasts for two
# The nodes reject a heartbeat with more than 20 shards, 32 methods, or a longer name of a method.
_LISTED_MAX: Final = 10  # of the slowest shards, and as many of the most failing
_LISTED_BONUS: Final = 1.25  # a listed shard stays until another is this much worse
_METHODS_MAX: Final = 31
_METHOD_CHARS_MAX: Final = 128
_ERROR_CHARS_MAX: Final = 4096  # more than `redacted` reads
# A report reads all shards, so it is reused for longer the more there are.
_SHARDS_PER_S: Final = 1_000  # reading them then takes about 0.2 % of the time
_REUSE_MAX_S: Final = 10.0  # far less than a generation, so that no old figure looks current


class _Counts:
    """Some requests. Only a report has `running` ones."""

    __slots__ = ("error", "errors", "max_s", "running", "timed", "total_s", "untimed")

    def __init__(self) -> None:
        self.timed = self.untimed = self.errors = self.running = 0
        self.total_s = self.max_s = 0.0
        self.error = ""

    @property
    def count(self) -> int:
        return self.timed + self.untimed

    @classmethod
    def sum_of(cls, parts: Iterable[_Counts]) -> _Counts:
        total = cls()
        for part in parts:
            total.untimed += part.untimed
            total.errors += part.errors
            total.running += part.running
            total.timed += part.timed
            total.total_s += part.total_s
            total.max_s = max(total.max_s, part.max_s)
            total.error = part.error or total.error
        return total

    def with_running(self, ages_s: list[float]) -> _Counts:
        """Return a copy that also describes these running requests. Its `count` is the same."""
        both = _Counts.sum_of([self])
        both.running, both.max_s = len(ages_s), max(self.max_s, *ages_s)
        if sum(ages_s) * self.timed >= self.total_s * len(ages_s):
            both.timed, both.total_s = len(ages_s), sum(ages_s)
            both.untimed = self.count - both.timed  # this may be negative
        return both


class RequestCounts:
    """The requests of one executor. Any thread may call `record`, which takes no lock."""

    def __init__(self, clock: Callable[[], float], is_held: Callable[[str], bool]) -> None:
        self._clock: Final = clock
        self.is_held: Final = is_held
        self._methods: Final[dict[str, _Counts]] = {}
        self._newer: dict[str, _Counts] = {}  # by key
        self._older: dict[str, _Counts] = {}
        self._older_since = self._newer_since = clock()
        self._recent: RequestsReport | None = None
        self._reuse_until = 0.0

    def record(self, key: str, method: str, duration_s: float | None, error: str = "") -> None:
        """Count a request that has ended. A long poll, a stream or a socket has no duration."""
        of_shard = self._newer.get(key) or self._add_shard(key)
        of_method = self._methods.get(method) or self._add_method(method)
        if duration_s is None:
            of_shard.untimed += 1
            of_method.untimed += 1
        else:
            of_shard.timed += 1
            of_shard.total_s += duration_s
            of_method.timed += 1
            of_method.total_s += duration_s
            if duration_s > of_shard.max_s:  # noqa: PLR1730 - `max` takes twice as long
                of_shard.max_s = duration_s
        if error:
            of_shard.errors += 1
            of_method.errors += 1
            of_shard.error = error[:_ERROR_CHARS_MAX]

    def record_late_error(self, key: str, method: str, error: str) -> None:
        """Note that a request which has ended here has failed at its caller."""
        of_shard = self._newer.get(key) or self._add_shard(key)
        of_shard.errors += 1
        of_shard.error = error[:_ERROR_CHARS_MAX]
        (self._methods.get(method) or self._add_method(method)).errors += 1

    def _add_shard(self, key: str) -> _Counts:
        return self._newer.setdefault(key, _Counts())

    def _add_method(self, method: str) -> _Counts:
        has_room = len(self._methods) < _METHODS_MAX and len(method) <= _METHOD_CHARS_MAX
        is_listed = has_room and method and method.isprintable()
        return self._methods.setdefault(method if is_listed else OTHER_METHOD, _Counts())

    def report(
        self, running: Iterable[tuple[str, float]] = (), streams: int = 0
    ) -> RequestsReport | None:
        """Describe the requests, and list only shards that are held. None before the first request.

        `running` has the key and the age of each long request without a response. Call this for
        every heartbeat, because it also ends the generations.
        """
        now = self._clock()
        self._end_generation(now)
        if self._recent is None or now >= self._reuse_until:
            ages_s = defaultdict[str, list[float]](list)
            for key, age_s in running:
                ages_s[key].append(age_s)
            if not (self._methods or ages_s or streams or self._recent):
                return None
            self._recent = self._read_recent(now, ages_s)
            shards = len(self._newer) + len(self._older)
            self._reuse_until = now + min(shards / _SHARDS_PER_S, _REUSE_MAX_S)
        methods = {
            name: RequestTotals(one.count, one.errors, one.timed, round(one.total_s, 6))
            for name, one in self._methods.copy().items()
        }
        return replace(self._recent, methods=methods, streams=streams)

    def _end_generation(self, now: float) -> None:
        if now - self._newer_since < _GENERATION_S:
            return
        self._older, self._older_since = self._newer, self._newer_since
        self._newer, self._newer_since = {}, now
        if now - self._older_since > 2 * _GENERATION_S:  # the process was frozen
            self._older, self._older_since = {}, now

    def _read_recent(self, now: float, ages_s: dict[str, list[float]]) -> RequestsReport:
        by_key = self._older.copy()
        for key, newer in self._newer.copy().items():
            by_key[key] = _Counts.sum_of((by_key[key], newer)) if key in by_key else newer
        for key, of_key in ages_s.items():
            by_key[key] = by_key.get(key, _Counts()).with_running(of_key)
        means = {key: one.total_s / one.timed for key, one in by_key.items() if one.timed}
        errors = {key: one.errors for key, one in by_key.items() if one.errors}
        listed = self._worst(means) + self._worst(errors)
        return RequestsReport(
            window_s=round(now - self._older_since, 3),
            recent=replace(_described(_Counts.sum_of(by_key.values())), error=""),
            median_shard_s=round(statistics.median_low(means.values()), 6) if means else None,
            shards={key: _described(by_key[key]) for key in listed},
        )

    def _worst(self, figures: Mapping[str, float]) -> list[str]:
        """Prefer the listed shards, or each report would have others of those that are equal."""
        before = self._recent.shards if self._recent else {}
        ranks = dict(figures)
        ranks |= {key: _LISTED_BONUS * figures[key] for key in before if key in figures}
        return heapq.nlargest(_LISTED_MAX, filter(self.is_held, ranks), ranks.__getitem__)


def _described(counts: _Counts) -> RecentRequests:
    total_s, max_s, error = round(counts.total_s, 6), round(counts.max_s, 6), redacted(counts.error)
    return RecentRequests(
        counts.count, counts.errors, counts.timed, total_s, max_s, error, counts.running
    )


def for_older_leader(report: RequestsReport) -> RequestsReport:
    """Return the report without the fields that a node of 0.21.0 rejects."""
    shards = {key: replace(one, running=0) for key, one in report.shards.items()}
    return replace(report, recent=replace(report.recent, running=0), shards=shards, streams=0)
