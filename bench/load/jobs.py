"""The jobs of a scene, which are the same for every system, and the score of a run.

Times count from the first tenant's start. Each tenant's jobs must run in order.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import ceil
from typing import Final

from bench.load.scenes import Scene
from tests.rig.results import percentile

NEVER: Final = 1e6


@dataclass(frozen=True, slots=True)
class Score:
    late_percent: float
    p99_s: float
    moves_at: list[float]
    """When tenants started again, counted from the end of the warm-up."""
    longest_delays_s: list[float]
    """For each second, the longest delay of a job that became due in it."""


class Jobs:
    def __init__(self, scene: Scene) -> None:
        self.scene: Final = scene
        self.tenants: Final = range(len(scene.loads))
        self.ends_at: Final = scene.warm_up_s + scene.seconds + ceil(scene.late_s) + 1
        """Late enough to tell whether the last scored job was late."""
        self.sizes_s: Final = [scene.own_job_s.get(key, scene.job_s) for key in self.tenants]
        self.due_at: Final[list[float]] = []
        """The jobs of one tenant after another. Each tenant's last is `NEVER` due."""
        self.first: Final = [0]
        """By tenant, the index of its first job."""
        for tenant in self.tenants:
            self.due_at.extend([*self._arrivals(tenant), NEVER])
            self.first.append(len(self.due_at))
        is_unequal = scene.has_unequal_jobs
        self.factors: Final = [scene.rng.expovariate(1) if is_unequal else 1.0 for _ in self.due_at]
        """By job, its size over the mean of its tenant."""
        self._cleared_at = scene.warm_up_s - 20

    def _arrivals(self, tenant: int) -> Iterator[float]:
        scene, rng = self.scene, self.scene.rng
        changes = [(scene.warm_up_s + at, load) for at, load in scene.changes[tenant]]
        for (since, load), (until, _) in pairwise([(0, scene.loads[tenant]), *changes, (NEVER, 0)]):
            if not load:
                continue
            gap_s = self.sizes_s[tenant] / load
            at = since + gap_s * (rng.random() if scene.has_regular_jobs else rng.expovariate(1))
            while at < until and at < self.ends_at:
                yield at
                at += gap_s if scene.has_regular_jobs else gap_s * rng.expovariate(1)

    def first_from(self, tenant: int, at: float) -> int:
        """Return the tenant's first job that is not due before this time."""
        return bisect_left(self.due_at, at, self.first[tenant], self.first[tenant + 1] - 1)

    def after(self, tenant: int, job: int, now: float) -> int:
        """Return the next job. The warm-up's backlog is dropped 20 s before scoring begins."""
        if self.due_at[job + 1] < self._cleared_at < now:
            return self.first_from(tenant, self._cleared_at)
        return job + 1

    def score(self, began_at: Sequence[float], moves_at: Sequence[float]) -> Score:
        """Score a run. A job that never began has a time of 0, and waited until the end."""
        since, seconds = self.scene.warm_up_s, self.scene.seconds
        delays_s, longest_s = [], [0.0] * seconds
        for tenant in set(self.tenants) - self.scene.unscored:
            end = self.first_from(tenant, since + seconds)
            for job in range(self.first_from(tenant, since), end):
                delay_s = (began_at[job] or self.ends_at) - self.due_at[job]
                second = int(self.due_at[job] - since)
                delays_s.append(delay_s)
                longest_s[second] = max(longest_s[second], delay_s)
        late = sum(delay_s > self.scene.late_s for delay_s in delays_s)
        return Score(
            late_percent=100 * late / len(delays_s),
            p99_s=percentile(sorted(delays_s), 0.99),
            moves_at=sorted(at - since for at in moves_at if at > since),
            longest_delays_s=longest_s,
        )
