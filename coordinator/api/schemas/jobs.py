"""Schemas for scheduled jobs. See docs/protocol.md."""

from typing import Annotated, Final

from msgspec import Meta, Struct, structs

from coordinator.api.schemas.data_plane import (
    Incarnation,
    JobName,
    Measurement,
    ShardKey,
    ShortText,
)
from coordinator.core.model.jobs import JOBS_MAX, JobRecord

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
    def of(cls, key: str, record: JobRecord) -> "JobProgress":
        """Convert the core's record."""
        return cls(key=key, **structs.asdict(record))

    def keyed_record(self) -> tuple[str, JobRecord]:
        """Return the shard's key and the core's record."""
        fields = structs.asdict(self)
        return fields.pop("key"), JobRecord(**fields)


class JobsRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Records to write and to read. Safe to send late or twice."""

    incarnation: Incarnation  #: The executor's incarnation, which may have been closed.
    stored_jobs: Annotated[tuple[JobName, ...], Meta(max_length=JOBS_MAX)] = ()
    """All jobs of this executor whose records are replicated. Only the leader keeps the others."""
    records: Annotated[tuple[JobProgress, ...], _BATCH] = ()  #: The records that have changed.
    read: Annotated[tuple[ShardKey, ...], _BATCH] = ()  #: The shards whose records to return.
    late_s: Measurement = 0.0  #: How long the most overdue run has waited to begin.


class JobsResponse(Struct, frozen=True, kw_only=True):
    """Confirms the writes, and has the records that were requested."""

    now_ms: int  #: The leader's clock, which schedules follow, in Unix milliseconds.
    interval_s: float  #: The least time between requests for which no start or stop waits.
    records: list[JobProgress]  #: The records of the shards in `read`, after the writes.


class JobView(Struct, frozen=True, kw_only=True):
    """A scheduled job of a shard, as its owners have reported it."""

    name: str  #: The job's name.
    last_run: str | None  #: When its last successful run began.
    last_due: str | None  #: When that run was due.
    duration_s: float | None  #: How long that run took.
    next_run: str  #: The next due time. It is in the past until that run has succeeded.
    last_error: str | None  #: The last error, even if a run has succeeded since.
    last_error_at: str | None  #: When it happened.
