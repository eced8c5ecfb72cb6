"""Compares one scheduled job across executors.

Tasks run all the time, so a peer without failures works. A job's peer may only not have been due,
and a failed run may only not have been retried yet. Counts alone would therefore blame an executor
at the start and at the end of every outage. These rules also compare the times of the runs.

They answer four questions:

    May this executor be broken?               `fails_for_most`
    Does a peer show that the job can work?    `works_since`, unless `is_unsteady` held recently
    May this executor's release be broken?     `counts_against_release`
    Is neither of them to blame?               `is_outage`

failures/decisions/failed_jobs.py moves shards by the answers, and
failures/decisions/readiness.py stops rollouts.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

SAME_TIME_S: Final = 1.0
"""Runs that are this close count as simultaneous, like those for one due time of a cron job."""

NEW_FAILURE_S: Final = 30.0
"""Shards that begin to fail within this time probably have a common cause."""

FIRST_RUNS_MIN: Final = 3
"""Once so many shards fail and none succeeds, those that have not run are expected to fail too."""


class FailedJob(NamedTuple):
    """One shard whose last run of the job has failed. Times are those at which runs began."""

    first_at: float
    """The first failed run on this executor, or else the shard's arrival."""
    last_at: float | None
    """The last failed run on this executor, if there was one."""
    attempt_s: float = 0.0
    is_inherited: bool = False
    """Whether it was failing when the shard arrived."""


@dataclass(slots=True, kw_only=True)
class JobHealth:
    """How one job fares on one executor, by its last heartbeat."""

    shards: int
    """The shards for which the job is on. The next three counts are parts of them."""
    failing: int = 0
    regressed: int = 0
    """Those of the failing shards that began to fail here."""
    late: int = 0
    failures: Mapping[str, FailedJob] = field(default_factory=dict)
    """By key, the shards that most recently began to fail here."""
    failing_since: float
    """The median over the failing shards, so that a few old failures do not age a new fault."""
    worked_at: float | None = None
    """The last success, if one was reported."""
    reports_successes: bool = True
    """False if the executor names no jobs. Its job is assumed to have just succeeded."""
    unsteady_at: float | None = None
    """The last report for which `is_unsteady` held, if any."""
    period_s: float = 0.0
    version: str = ""
    is_established: bool = False
    """Whether the process has run the job, or was deployed long before the failures."""

    # What has happened

    def regression_times(self) -> Iterator[float]:
        """Yield when each listed shard began to fail, except for those that arrived failing."""
        return (one.first_at for one in self.failures.values() if not one.is_inherited)

    def has_success_since(self, at: float) -> bool:
        """Whether a run of any shard has succeeded at this time or later."""
        if not self.reports_successes:
            return True
        return self.worked_at is not None and self.worked_at >= at

    @property
    def has_stopped_succeeding(self) -> bool:
        """Whether the job began to fail for a shard, and has succeeded for none since."""
        return not all(map(self.has_success_since, self.regression_times()))

    @property
    def affected(self) -> int:
        """The failing shards, and those that wait behind them.

        Runs that hang or fail slowly fill the slots, so most shards never get as far as failing.
        """
        if self.late and self.regressed >= FIRST_RUNS_MIN and self.has_stopped_succeeding:
            return self.failing + self.late
        return self.failing

    # The executor as a suspect

    @property
    def fails_for_most(self) -> bool:
        """Whether over two thirds of the shards are affected.

        A peer needs `works_for_half`. With one limit for both, a vendor that refuses that share of
        the calls would split the fleet into broken and working executors by chance.
        """
        return 3 * self.affected > 2 * self.shards

    @property
    def counts_against_release(self) -> bool:
        """Whether the executor's release would be to blame, if there is no outage.

        As a rule, more shards must have begun to fail here than do not fail. A rollout would be
        over before a rare job got that far, so a few are enough if it has never succeeded.
        """
        has_never_succeeded = self.reports_successes and self.worked_at is None
        if has_never_succeeded and self.regressed >= FIRST_RUNS_MIN:
            return True
        return self.regressed > self.shards - self.failing

    # The executor as a peer

    @property
    def works_for_half(self) -> bool:
        """Whether it has shards, and at most half of them are affected."""
        return self.shards > 0 and 2 * self.affected <= self.shards

    def works_since(self, at: float) -> bool:
        """Whether it works for half, and not just because no run was due since this time."""
        return self.works_for_half and self.has_success_since(at - SAME_TIME_S)

    def is_unsteady(self, now: float) -> bool:
        """Whether the job has just begun to fail for several shards, and over a quarter of them."""
        new = sum(at > now - NEW_FAILURE_S for at in self.regression_times())
        return new > max(1, self.shards / 4)


def is_outage(executors: Collection[JobHealth], *, was_outage: bool) -> bool:
    """Whether the job fails everywhere, and not because of a new release.

    An outage lasts until the job works somewhere, because a rollout replaces the executors that
    have shown that the release is not its cause.
    """
    down, others = [], []
    for health in executors:
        if health.fails_for_most or health.has_stopped_succeeding:
            down.append(health)
        else:
            others.append(health)
    if not down:
        return False
    began_at = min(health.failing_since for health in down)
    if any(health.works_since(began_at) for health in others):
        return False
    spans_releases = len({health.version for health in down}) > 1
    has_older = len(down) > 1 and any(health.is_established for health in down)
    return was_outage or spans_releases or has_older
