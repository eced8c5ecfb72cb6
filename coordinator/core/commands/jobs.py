"""The command that replicates the progress of scheduled jobs."""

from dataclasses import dataclass, field

from coordinator.core.model.formats import STANDBY_FORMAT, since_format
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
    is_recovery: bool = field(default=False, metadata=since_format(STANDBY_FORMAT))
    """Set in a claim window, where the owners are unknown. The latest attempt then counts."""
