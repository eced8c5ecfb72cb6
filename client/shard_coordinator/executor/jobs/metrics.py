"""Counts the runs of each job for the executor's metrics."""

import math
from typing import Final, NamedTuple

BUCKETS_S: Final = (0.01, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0, 3600.0, math.inf)


class RunCounts(NamedTuple):
    """The totals of one job. They are immutable, because probes read them in any thread."""

    runs: int = 0
    failures: int = 0
    duration_s: float = 0.0
    buckets: tuple[int, ...] = (0,) * len(BUCKETS_S)  # the runs that have ended within each bound

    def with_run(self) -> RunCounts:
        """Count a run that begins."""
        return self._replace(runs=self.runs + 1)

    def with_failure(self) -> RunCounts:
        """Count a run that has raised or timed out. Its thread may never end."""
        return self._replace(failures=self.failures + 1)

    def with_duration(self, duration_s: float) -> RunCounts:
        """Count a run that has ended, with any result."""
        pairs = zip(self.buckets, BUCKETS_S, strict=True)
        buckets = tuple(count + (duration_s <= bound_s) for count, bound_s in pairs)
        return self._replace(duration_s=self.duration_s + duration_s, buckets=buckets)
