"""Follows a failing shard that was moved, to learn whether its job works on another executor.

Reports alone cannot tell a broken executor from a small one whose tenants all have revoked tokens.
Only a run of the same shard elsewhere can. The record is kept until the job succeeds:

    `source` is set    The test waits for a result. A success counts against all of `failed_on`.
    `is_own_fault`     The test has shown that the shard is broken. It is not tested again.
    Neither            The move was withdrawn, or its result proves nothing. It may be repeated.
"""

from dataclasses import dataclass

from coordinator.core.failures.health.jobs import SAME_TIME_S, JobHealth


@dataclass(slots=True)
class MovedJob:
    """The latest test of one shard."""

    job: str
    failed_on: dict[str, int]
    """The executors on which the job has failed, until they restart, and under which epochs."""
    source: str | None
    """The executor that it has left, until the test ends."""
    moved_at: float
    failing_since: float
    """When the job began to fail on the source."""
    is_regression: bool
    """Whether it began to fail in the source's current process."""
    proof_s: float
    """How long a probe takes to show this failure."""
    is_own_fault: bool = False
    clear_since: float | None = None
    """Since when it has run on an owner that reports no failure for it, if it does."""

    def record_failure(self, owner: str, epoch: int, health: JobHealth) -> None:
        """End the test, because the job has failed on the new owner too.

        That owner may be just as broken, unless the job has succeeded there meanwhile. But a second
        failure on one executor settles it, so that no shard moves back and forth.
        """
        has_others = health.shards > health.failing
        has_worked = health.has_success_since(self.failing_since - SAME_TIME_S)
        self.is_own_fault = (has_others and has_worked) or owner in self.failed_on
        self.source, self.failed_on[owner] = None, epoch
