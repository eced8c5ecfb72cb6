"""A heartbeat as the core sees it, and the results of validating one."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple, Protocol

from coordinator.core.commands import Refused
from coordinator.core.model.types import ExecutorProfile
from coordinator.core.tracking.loads.tracker import ProcessSignals


class ReportedShard(Protocol):
    """A shard listed in a heartbeat.

    A protocol lets the core use decoded requests directly. Copying would double a heartbeat's
    cost.
    """

    @property
    def epoch(self) -> int:
        """The epoch under which the executor runs the shard."""
        ...

    @property
    def load(self) -> float | None:
        """The mean load since the last report; None if it was not measured."""
        ...


class ReportedFailures(Protocol):
    """The consecutive failures of a shard's task, as listed in a heartbeat."""

    @property
    def count(self) -> int:
        """The number of failures."""
        ...

    @property
    def for_s(self) -> float:
        """Seconds since the first failure."""
        ...

    @property
    def ran_s(self) -> float:
        """How long the last failed attempt ran."""
        ...

    @property
    def did_work(self) -> bool | None:
        """Whether work was done in or since that attempt; None if the executor cannot tell."""
        ...

    @property
    def needs_job(self) -> bool:
        """Whether a job has failed, and none has succeeded since."""
        ...

    @property
    def may_have_worked(self) -> bool:
        """Whether the shard must not be parked for that attempt."""
        ...

    @property
    def is_scheduled(self) -> bool:
        """Whether a scheduled job has failed, and not a task."""
        ...

    @property
    def worked_before(self) -> bool:
        """Whether a job succeeded on this executor before the first failure."""
        ...

    @property
    def running_s(self) -> float:
        """How long the current attempt has run; 0 between attempts."""
        ...

    @property
    def error(self) -> str:
        """The last error; empty if it is omitted."""
        ...


class ReportedJobFailure(Protocol):
    """A shard whose last run of a scheduled job has failed."""

    @property
    def for_s(self) -> float:
        """Seconds since its first failed run here began, or else since the shard arrived."""
        ...

    @property
    def last_s(self) -> float | None:
        """Seconds since its last failed run here began, if there was one."""
        ...

    @property
    def ran_s(self) -> float:
        """How long that run took."""
        ...

    @property
    def is_inherited(self) -> bool:
        """Whether it was failing when the shard arrived."""
        ...


class ReportedJob(Protocol):
    """How one scheduled job fares on an executor."""

    @property
    def shards(self) -> int:
        """The shards for which the job is on."""
        ...

    @property
    def failing(self) -> int:
        """Those whose last run has failed, here or on an earlier owner."""
        ...

    @property
    def regressed(self) -> int:
        """Those of them that began to fail here."""
        ...

    @property
    def late(self) -> int:
        """The shards whose run is overdue and has not begun, except retries."""
        ...

    @property
    def worked_s(self) -> float | None:
        """Seconds since a run last succeeded, if any has."""
        ...

    @property
    def failing_s(self) -> float:
        """The median `for_s` of all failing shards."""
        ...

    @property
    def period_s(self) -> float:
        """The time between the due times of a failing shard."""
        ...

    @property
    def failures(self) -> Mapping[str, ReportedJobFailure]:
        """By key, the failing shards with the lowest `for_s`."""
        ...

    @property
    def schedule(self) -> str:
        """A description for operators."""
        ...

    @property
    def running(self) -> Mapping[str, float]:
        """By key, the ages of the oldest runs that are under way, in seconds."""
        ...

    @property
    def overdue(self) -> Mapping[str, float]:
        """By key, the longest waits for a slot or for the run before, in seconds."""
        ...


class KeyListReport(NamedTuple):
    """How an executor's list of keys differs from the shards."""

    digest: str
    unlisted: Sequence[str] = ()
    """Some of the existing shards that the list lacks."""
    declined: Sequence[str] = ()
    """Unlisted shards that the executor wants to hand over."""
    updated: Sequence[str] = ()
    """Listed keys whose version has changed."""
    is_stale: bool = False
    """Whether the last read failed or is overdue. Without a digest, the first is in progress."""


@dataclass(frozen=True, slots=True)
class Work:
    """Running work that a move or a drain waits for."""

    count: int
    oldest_s: float = 0.0
    what: str = ""
    """The executor's description of the oldest work."""
    left_s: float | None = None
    """Seconds until the executor interrupts the work; None if it does not."""


ERROR_CAUSES: Final = (
    "invalid_key",
    "not_found",
    "parked",
    "timeout",
    "overloaded",
    "outage",
    "unreachable",
    "owner_lost",
    "interrupted",
    "shard_failed",
    "store",
    "other",
)


class Traffic(NamedTuple):
    """A worker's requests. The counts and `wait_s` are totals since its process started."""

    local: int
    forwarded: int
    errors: Mapping[str, int]
    """The keys are among `ERROR_CAUSES`."""
    wait_s: float
    keys: int
    unsaved_s: float
    unreachable: Mapping[str, float]
    """By executor, for how many seconds the worker has had no response from it."""
    store_worked_s: float | None = None
    """The seconds since a call to its store last succeeded; None if none has."""
    store_failing_s: float | None = None
    """For how many seconds it has been unable to use its store; None if it can."""
    store_error: str = ""


@dataclass(slots=True, kw_only=True)  # frozen is four times slower to create
class Heartbeat:
    """One heartbeat. `shards` maps the keys held to epoch and load."""

    executor: str
    incarnation: str
    sequence: int
    joining: bool
    profile: ExecutorProfile
    shards: Mapping[str, ReportedShard] | None
    starting: Collection[str] = ()
    """Keys in `shards` whose start has not completed. Older kits report none."""
    failing: Mapping[str, ReportedFailures] | None = None
    """The recent task failures of keys in `shards`. Older kits report None."""
    stopping: Sequence[str] = ()
    """Keys whose stop is waiting for its turn or within its time, in the order of their stops."""
    connected: Collection[str] = ()
    """Keys in `shards` that have open connections. Older kits report none."""
    busy: Collection[str] = ()
    """Keys that have long-running work. Balancing does not move them."""
    waiting: Mapping[str, Work] = field(default_factory=dict)
    """The work that each shard's stop waits for."""
    other_work: Work | None = None
    """Work that belongs to no shard; None if the executor never has any."""
    interrupted: int = 0
    """Requests and jobs that were cut short since the last successful heartbeat."""
    traffic: Traffic | None = None
    warning: str = ""
    """A problem of the executor that needs an operator."""
    notice: str = ""
    """Something that an operator should know, although nothing fails."""
    job_ages: Mapping[str, float] = field(default_factory=dict)
    """By key, the seconds that the shard's oldest job has run."""
    child_errors: Mapping[str, str] = field(default_factory=dict)
    """By key, an error in background work beside which the shard keeps running."""
    memory: Mapping[str, int] | None = None
    """The memory of the shards that report it, by key."""
    key_list: KeyListReport | None = None
    jobs: Mapping[str, ReportedJob] = field(default_factory=dict)
    """Every scheduled job of the executor, by name. Kits before 0.8.0 report none."""
    wants_probe: bool = False
    """Whether its readiness check needs a shard, because the process before it has crashed."""
    runs_tasks: bool = False
    declares_capacity: bool = False
    """Whether the heartbeat named `capacity`; otherwise the profile holds the default."""
    process: ProcessSignals | None = None
    predecessor_dead: str = ""
    last_held: Mapping[str, int] = field(default_factory=dict)
    """Epochs of the shards stopped after a lost lease. They are claims during a claim window."""
    lease_s: float = 0.0
    """The length of the executor's last lease; 0 if it never had one."""
    is_late: bool = False
    """Whether it has waited so long that the leader should spend little time on it."""
    is_list_unread: bool = False
    """Whether an overloaded leader has left out its shard list. `shards` is then None."""
    received_at: float
    """The leader's monotonic time at receipt. The lease starts here."""
    at_ms: int
    """The leader's wall clock at receipt, which bounds the epochs of claims."""

    def running_epochs(self) -> dict[str, int]:
        """The epochs of the listed shards, which include those that are still stopping."""
        return {key: shard.epoch for key, shard in (self.shards or {}).items()}

    def reported_epochs(self) -> dict[str, int]:
        """The epochs of the listed shards and of those in `last_held`."""
        return {**self.last_held, **self.running_epochs()}


class RequiredAction(StrEnum):
    """What must be committed before a heartbeat can be acknowledged."""

    JOIN = "join"
    UPDATE = "update"
    INHERIT = "inherit"
    """The incarnation is recorded as waiting, but its shards show that the wait has ended."""
    CLAIM = "claim"
    """The executor runs shards that are not assigned to it."""
    WAIT = "wait"
    """A command that closes the incarnation is in flight."""


Verdict = RequiredAction | Refused | None
"""The result of validating a heartbeat. None means that the heartbeat can be acknowledged at
once."""
