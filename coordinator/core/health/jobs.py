"""Compares one scheduled job across executors.

Tasks run all the time, so a peer without failures works. A job's peer may only not have been due,
and a failed run may only not have been retried yet. Counts alone would therefore blame an executor
at the start and at the end of every outage. These rules also compare the times of the runs.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

SAME_TIME_S: Final = 1.0
"""Runs that are this close count as simultaneous, like those for one due time of a cron job."""

NEW_FAILURE_S: Final = 30.0

FIRST_RUNS_MIN: Final = 3
"""A release is suspected once so many shards have failed a job that has never succeeded in it."""


class FailedJob(NamedTuple):
    """One shard whose last run of the job has failed. Times are those at which runs began."""

    first_at: float
    """The first failed run on this executor, or else the shard's arrival."""
    last_at: float
    """The last failed run on this executor; -inf before the first."""
    attempt_s: float = 0.0
    is_inherited: bool = False
    """Whether it was failing when the shard arrived."""


@dataclass(slots=True, kw_only=True)
class JobStatus:
    """How one job fares on one executor."""

    shards: int
    failing: int = 0
    regressed: int = 0
    """Those of the failing shards that are not inherited."""
    late: int = 0
    failures: Mapping[str, FailedJob] = field(default_factory=dict)
    """By key, the shards that most recently began to fail here."""
    failing_since: float = inf
    """The median over the failing shards, so that a few old failures do not age a new fault."""
    worked_at: float = -inf
    """The last success; inf for a kit that does not report it."""
    unsteady_at: float = -inf
    """The last report for which `is_unsteady` held."""
    period_s: float = 0.0
    version: str = ""
    is_established: bool = False
    """Whether the process has run the job, or was deployed long before the failures."""

    @property
    def has_stopped(self) -> bool:
        """Whether the job began to fail for a shard, and has succeeded for none since."""
        new = (one for one in self.failures.values() if not one.is_inherited)
        return any(one.first_at > self.worked_at for one in new)

    @property
    def affected(self) -> int:
        """The failing shards, and those that wait behind runs that fail slowly or hang."""
        blocks_others = self.late and self.regressed >= FIRST_RUNS_MIN and self.has_stopped
        return self.failing + self.late if blocks_others else self.failing

    @property
    def fails(self) -> bool:
        """Whether over two thirds fail. The gap to `works` keeps chance from splitting a fleet."""
        return 3 * self.affected > 2 * self.shards

    @property
    def works(self) -> bool:
        """Whether it has shards, and at most half of them fail."""
        return self.shards >= max(1, 2 * self.affected)

    def is_unsteady(self, now: float) -> bool:
        """Whether the job has just begun to fail for several shards, and over a quarter of them."""
        began = (one.first_at for one in self.failures.values() if not one.is_inherited)
        return sum(at > now - NEW_FAILURE_S for at in began) > max(1, self.shards / 4)

    def has_worked_since(self, at: float) -> bool:
        """Whether it works, and a run has shown that since this time."""
        return self.works and self.worked_at >= at - SAME_TIME_S

    @property
    def has_regressed(self) -> bool:
        """Whether the executor's release would be to blame, if there is no outage."""
        if self.worked_at == -inf and self.regressed >= FIRST_RUNS_MIN:
            return True
        return self.regressed > self.shards - self.failing


def is_outage(statuses: Collection[JobStatus], *, was_outage: bool) -> bool:
    """Whether the job fails everywhere, and not because of a new release.

    An outage lasts until the job works somewhere, because a rollout replaces the executors that
    have shown that the release is not its cause.
    """
    down, others = [], []
    for status in statuses:
        if status.fails or status.has_stopped:
            down.append(status)
        else:
            others.append(status)
    began_at = min((status.failing_since for status in down), default=inf)
    if not down or any(status.has_worked_since(began_at) for status in others):
        return False
    spans_releases = len({status.version for status in down}) > 1
    has_older = len(down) > 1 and any(status.is_established for status in down)
    return was_outage or spans_releases or has_older


@dataclass(slots=True)
class MovedJob:
    """A failing shard that was moved, to learn whether its job works on another executor."""

    job: str
    failed_on: dict[str, int] = field(default_factory=dict)
    """The executors on which the job has failed for it, and under which epochs."""
    source: str = ""
    """The executor that it last left. Empty once it has failed on the next one too."""
    moved_at: float = -inf
    failing_since: float = inf
    """When the job began to fail on the source."""
    is_regression: bool = False
    """Whether it began to fail on the source."""
    proof_s: float = 0.0
    """How long a probe takes to show this failure."""
    is_own_fault: bool = False
    """Whether it has failed where the job works for others. It is not tested again."""
    clear_since: float = inf
    """Since when its owner has reported no failure."""

    def record_failure(self, owner: str, epoch: int, status: JobStatus) -> None:
        """End the test, because the job has failed on the new owner too.

        That owner may be just as broken, unless the job has succeeded there meanwhile. But a second
        failure on one executor settles it, so that no shard moves back and forth.
        """
        has_others = status.shards > status.failing
        has_worked = status.worked_at >= self.failing_since - SAME_TIME_S
        self.is_own_fault = (has_others and has_worked) or owner in self.failed_on
        self.source, self.failed_on[owner] = "", epoch
