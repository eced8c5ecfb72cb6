"""A heartbeat as the core sees it, and the results of validating one."""

from collections.abc import Collection, Mapping, Sequence
from enum import StrEnum
from typing import Final

from msgspec import Struct

from coordinator.core.commands import Refused
from coordinator.core.model.reports import (
    HealthReport,
    HeldShard,
    JobReport,
    KeyListRecord,
    ProcessSignals,
    RunningWork,
    TaskFailures,
    TrafficReport,
)
from coordinator.core.model.types import ExecutorProfile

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


class Heartbeat(Struct, kw_only=True):
    """One heartbeat. `shards` maps the keys held to epoch and load."""

    executor: str
    incarnation: str
    sequence: int
    joining: bool
    profile: ExecutorProfile
    shards: Mapping[str, HeldShard] | None
    starting: Collection[str] = ()
    """Keys in `shards` whose start has not completed."""
    failing: Mapping[str, TaskFailures] | None = None
    """The recent task failures of keys in `shards`."""
    stopping: Sequence[str] = ()
    """Keys whose stop is waiting for its turn or within its time, in the order of their stops."""
    connected: Collection[str] = ()
    """Keys in `shards` that have open connections."""
    busy: Collection[str] = ()
    """Keys that have long-running work. Balancing does not move them."""
    waiting: Mapping[str, RunningWork] = {}
    """The work that each shard's stop waits for."""
    other_work: RunningWork | None = None
    """Work that belongs to no shard; None if the executor never has any."""
    interrupted: int = 0
    """Requests and blocks that were cut short since the last successful heartbeat."""
    traffic: TrafficReport | None = None
    """The keys of its `errors` are among `ERROR_CAUSES`."""
    health: HealthReport | None = None
    """None if the executor has no health check, or sends this heartbeat without its reports."""
    warning: str = ""
    """A problem of the executor that needs an operator."""
    notice: str = ""
    """Something that an operator should know, although nothing fails."""
    job_ages: Mapping[str, float] = {}
    """By key, the seconds that the shard's oldest work has run."""
    child_errors: Mapping[str, str] = {}
    """By key, an error in background work beside which the shard keeps running."""
    memory: Mapping[str, int] | None = None
    """The memory of the shards that report it, by key."""
    key_list: KeyListRecord | None = None
    jobs: Mapping[str, JobReport] = {}
    """Every scheduled job of the executor, by name."""
    wants_probe: bool = False
    """Whether its readiness check needs a shard, because the process before it has crashed."""
    runs_tasks: bool = False
    declares_capacity: bool = False
    """Whether the heartbeat named `capacity`; otherwise the profile holds the default."""
    process: ProcessSignals | None = None
    predecessor_dead: str = ""
    last_held: Mapping[str, int] = {}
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
