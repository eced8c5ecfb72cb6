"""Schemas for scheduled jobs. See docs/reference/protocol.md."""

from typing import Annotated, Final

from msgspec import Meta, Struct, structs

from coordinator.core.model.jobs import JOBS_MAX, JobRecord
from coordinator.core.model.reports import IncarnationId, JobName, Measurement, ShardKey, ShortText
from coordinator.core.tracking.job_runs import RunState

_BATCH: Final = Meta(max_length=500)

UnixMs = Annotated[int, Meta(ge=0, le=253_402_300_799_000)]  # up to the year 9999


class JobProgress(
    Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The record of one job of one shard. Times are Unix milliseconds on the leader's clock."""

    key: ShardKey  #: Shard key.
    job: JobName  #: The job's name.
    next_ms: UnixMs  #: The earliest due time that has not run.
    due_ms: UnixMs = 0  #: The due time of the last successful run.
    began_ms: UnixMs = 0  #: When that run began.
    duration_ms: UnixMs = 0  #: How long it took.
    error: ShortText = ""  #: The last error, even if a run has succeeded since.
    error_ms: UnixMs = 0  #: When it happened.

    @classmethod
    def of(cls, key: str, record: JobRecord) -> JobProgress:
        """Convert the core's record."""
        return cls(key=key, **structs.asdict(record))

    def keyed_record(self) -> tuple[str, JobRecord]:
        """Return the shard's key and the core's record."""
        fields = structs.asdict(self)
        return fields.pop("key"), JobRecord(**fields)


class RequestedRun(
    Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """A run that an operator has requested. The owner returns it with its progress."""

    id: Annotated[str, Meta(min_length=1, max_length=64)]  #: Run each ID only once.
    job: JobName  #: The job's name.
    key: ShardKey  #: Shard key.
    epoch: Annotated[int, Meta(ge=0, le=2**63 - 1)]  #: The shard's epoch at the offer.
    requested_ms: UnixMs  #: When the leader accepted the request.
    state: RunState = RunState.WAITING  #: `lost` means that a stop has interrupted the run.
    due_ms: UnixMs = 0  #: The run's due time, once it has begun.
    duration_ms: UnixMs = 0  #: How long it took.
    error: ShortText = ""  #: Why it failed or was lost.


class JobsRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Records to write and to read. Safe to send late or twice."""

    incarnation: IncarnationId  #: The executor's incarnation, which may have been closed.
    stored_jobs: Annotated[tuple[JobName, ...], Meta(max_length=JOBS_MAX)] = ()
    """All jobs of this executor whose records are replicated. Only the leader keeps the others."""
    records: Annotated[tuple[JobProgress, ...], _BATCH] = ()  #: The records that have changed.
    read: Annotated[tuple[ShardKey, ...], _BATCH] = ()  #: The shards whose records to return.
    late_s: Measurement = 0.0  #: How long the most overdue run has waited to begin.
    runs: Annotated[tuple[RequestedRun, ...], _BATCH] = ()
    """The requested runs that were offered or have changed."""
    due_by_ms: Annotated[dict[JobName, UnixMs], Meta(max_length=JOBS_MAX)] = {}
    """For each job that wakes keys, a time by which it is due for every key. The leader wakes the
    keys that owe it and would sleep for longer. It needs `keeps_wakes`."""


class JobsResponse(Struct, frozen=True, kw_only=True):
    """Confirms the writes, and has the records that were requested."""

    now_ms: int  #: The leader's clock, which schedules follow, in Unix milliseconds.
    interval_s: float  #: The least time between requests for which no start or stop waits.
    records: list[JobProgress]  #: The records of the shards in `read`, after the writes.
    runs: list[RequestedRun] = []  #: Requested runs, offered to the owner of their shards.
    used_ms: dict[str, int] = {}
    """For the shards in `read` that their wake has just created, the `used_ms` of their end."""
    woken_ms: dict[str, int] = {}
    """For the shards in `read` whose wake was due when they were assigned, its time."""
