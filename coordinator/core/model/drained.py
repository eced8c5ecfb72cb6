"""The records from which a drain's result is derived. They name a drain by `Drain.serial`."""

from typing import Final, NamedTuple, Self

from msgspec import Struct, structs

DRAIN_RESULTS_FORMAT: Final = 6
FAILED_PARTS_FORMAT: Final = 7

TASK: Final = "task"
"""The part of a shard that is no job: its start, its task and its store."""
JOB: Final = "job/"
"""With a job's name after it, that job as a part of a shard."""

# The severities of a part's failure, in ascending order. The numbers are stored.
HUNG: Final = 0
"""A start that has neither ended nor failed. It excuses the task, but counts against no drain."""
ONCE: Final = 1
"""A failure that may be chance. It stops a drain only if many shards have one."""
REPEATED: Final = 2
"""The part does not work: it has failed again, or its start or its store has failed."""

FailedParts = tuple[tuple[str, int], ...]
"""Sorted parts of a shard, each with its severity."""


class DrainedShard(Struct, frozen=True, gc=False, array_like=True):
    """What recent drains have done to one shard."""

    moved_by: tuple[int, ...] = ()
    """The drains that have moved it, except those that excuse all of it."""
    moved_ms: int = 0
    """When it left the last of them."""
    lost_by: tuple[int, ...] = ()
    """The drains whose `lost` includes it."""
    was_interrupted: bool = False
    """Whether its task, before the last move, already raised after runs that may have worked."""
    excused: tuple[tuple[int, str], ...] = ()
    """Pairs of a drain and a part that already failed when it moved the shard. Since format 7."""

    def replace(self, **changes: object) -> Self:
        """Return a copy with these fields changed."""
        return structs.replace(self, **changes)


class FailureMark(Struct, frozen=True, gc=False, array_like=True):
    """Says that a shard has failed before or after a drain's move, and has not worked since."""

    since_ms: int
    """When a part last began to fail, or failed for the second time."""
    attempt_s: float
    """How long an attempt took to fail. On a new owner, the shard looks healthy for as long."""
    parts: FailedParts = ()
    """What has failed. Before format 7 it is empty, and the mark stands for the whole shard."""


class BackoffMark(NamedTuple):
    """Says that an executor was backed off during a drain, and is not known to have recovered."""

    executor: str
    proof_s: int
    """How long a shard must work there to show a recovery."""
    job: str | None
    """The job that fails there, if that is the cause."""
