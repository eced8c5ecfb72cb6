"""Derives a worker's recent rates from the totals in its reports."""

from collections import Counter
from typing import Final, NamedTuple

from coordinator.core.model.reports import TrafficReport

RATE_WINDOW_S: Final = 10.0
"""Rates cover at least this period, and less than twice as much."""


class Rates(NamedTuple):
    """A worker's recent requests per second."""

    local: float
    forwarded: float
    errors: float


class RecentCounts(NamedTuple):
    """A worker's keyed requests, and its errors by cause, in the period that its rates cover."""

    requests: int
    errors: Counter[str]


class Sample(NamedTuple):
    """A report, and when it arrived."""

    at: float
    traffic: TrafficReport


class RateWindow:
    """The report at which a worker's rates start, and the one at which they will start next."""

    __slots__ = ("_next_start", "_start")

    def __init__(self, first: Sample) -> None:
        self._start = self._next_start = first

    def advance(self, last: Sample) -> None:
        """Move the start forward, if the rates then still cover `RATE_WINDOW_S`."""
        if last.at - self._next_start.at >= RATE_WINDOW_S:
            self._start, self._next_start = self._next_start, last

    def rates(self, last: Sample) -> Rates | None:
        """The rates up to this report; None if no time has passed."""
        period_s = last.at - self._start.at
        if period_s <= 0.0:
            return None
        old, new = self._start.traffic, last.traffic
        errors = sum(new.errors.values()) - sum(old.errors.values())
        counts = (new.local - old.local, new.forwarded - old.forwarded, errors)
        return Rates(*(max(0, count) / period_s for count in counts))

    def counts(self, last: Sample) -> RecentCounts:
        """The counts up to this report."""
        old, new = self._start.traffic, last.traffic
        requests = new.local + new.forwarded - old.local - old.forwarded
        return RecentCounts(max(0, requests), Counter(new.errors) - Counter(old.errors))
