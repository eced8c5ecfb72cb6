"""Scheduled jobs and their runs."""

from msgspec import Struct


class JobView(Struct, frozen=True):
    """A scheduled job of a shard, as its owners have reported it."""

    name: str  #: The job's name.
    next_run: str
    """The next due time. It can be in the past while that run is late, under way or retried. It
    is in the year 9999 if the job is off or the shard is parked."""
    last_run: str | None = None  #: When its last successful run began.
    last_due: str | None = None  #: When that run was due.
    duration_s: float | None = None  #: How long that run took.
    last_error: str | None = None  #: The last error, even if a run has succeeded since.
    last_error_at: str | None = None  #: When it happened.
    # failing, late, running, idle, parked or off
    state: str | None = None  #: Null without a leader, or if the owner lacks the job.
    running_s: float | None = None  #: The age of the run that is under way.
    late_s: float | None = None  #: How long a late run has waited.


class JobShardView(JobView, frozen=True, kw_only=True):
    """A scheduled job of a shard, with that shard's key and owner."""

    key: str  #: Shard key.
    executor: str | None = None  #: The shard's owner.


class JobShards(Struct, frozen=True):
    """The shards of one job."""

    shards: list[JobShardView]  #: Failing shards first, then late and running ones.
    total: int  #: The number of matching shards, including those beyond `limit`.


class JobSummary(Struct, frozen=True):
    """A scheduled job, with counts of its shards."""

    name: str  #: The job's name.
    schedule: str | None = None  #: A description for people. Null if no executor reports one.
    shards: int = 0  #: Its shards, except those that are parked or for which it is off.
    running: int = 0  #: Shards with a run under way. They may also be late or failing.
    late: int = 0  #: Shards that are not failing, and whose run has waited for 10 s or more.
    failing: int = 0  #: Shards without a successful run since their last error.
    longest_run: JobShardView | None = None  #: The shard with the oldest run that is under way.
    last_failure: JobShardView | None = None  #: The failing shard with the latest error.
    longest_wait: JobShardView | None = None  #: The late shard whose run has waited longest.


class JobList(Struct, frozen=True):
    """The scheduled jobs of a namespace."""

    jobs: list[JobSummary]  #: Sorted by name.


class JobRunView(Struct, frozen=True):
    """A requested run of a shard's job."""

    id: str  #: Identifies the request. Several requests may share one run.
    job: str  #: The job's name.
    key: str  #: Shard key.
    # waiting, running, succeeded, failed, or lost: it may or may not have run
    state: str  #: `succeeded`, `failed` and `lost` are final.
    requested_at: str  #: When the leader accepted the request.
    executor: str | None = None  #: The executor that last received it.
    due: str | None = None  #: The due time that the function received.
    duration_s: float | None = None  #: How long it ran until it succeeded or failed.
    error: str | None = None  #: Why it failed or was lost.
