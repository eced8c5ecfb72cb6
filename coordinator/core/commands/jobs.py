"""The command that replicates the progress of scheduled jobs."""

from dataclasses import dataclass

from coordinator.core.model.jobs import JobRecord


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordJobs:
    """Store a batch of an executor's reports. It can be repeated."""

    namespace: str
    executor: str
    jobs: tuple[str, ...]
    """The names of all its stored jobs. The records of other jobs expire."""
    records: tuple[tuple[str, JobRecord], ...]
    """Pairs of shard key and record."""
    at_ms: int
