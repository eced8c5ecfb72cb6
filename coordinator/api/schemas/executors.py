"""Schemas for executors, hosts, drains and cordons."""

from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from coordinator.api.schemas.actions import Lifetime, Reason
from coordinator.api.schemas.data_plane import SchedulingStatus
from coordinator.core.model.reports import IncarnationId, ProcessSignals
from coordinator.core.queries.drains import Result
from shard_coordinator.views import (
    AwaitedWork,
    BlockedShard,
    CordonView,
    ReturningExecutor,
    TrafficView,
)


class CordonRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for cordoning an executor or a host."""

    reason: Reason = ""
    expires_in_s: Lifetime | None = None  #: End the cordon after this many seconds.


class DrainRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for draining an executor or a host."""

    reason: Reason = ""
    expires_in_s: Lifetime | None = None  #: End the drain after this many seconds.
    force: bool = False  #: Drain even if that overloads the remaining executors.


class EvictRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for evicting an executor."""

    reason: Reason = ""
    force: bool = False  #: Skip the lease wait. If the process still runs, shards get two owners.
    incarnation: IncarnationId | None = None
    """The incarnation to evict, by default the current one. Returns 409 if it was replaced."""


class ExecutorView(Struct, frozen=True, kw_only=True):
    """An executor. Load and health fields are null while the cluster has no leader."""

    executor: str  #: Executor name.
    status: SchedulingStatus  #: Only `active` executors receive new shards.
    incarnation: str  #: ID of the executor's current run.
    host: str  #: The machine it runs on.
    address: str  #: Where routers reach it.
    zone: str  #: Its reported zone.
    version: str  #: Its reported software version.
    labels: dict[str, str]  #: Its reported labels.
    pool: str  #: The pool that its zone and labels select.
    max_shards: int | None  #: Its shard ceiling: the lower of its own and the policy's.
    max_memory: int | None  #: Its memory ceiling: the lower of its own and the policy's.
    memory: int  #: Total memory of its shards, including incoming ones.
    capacity: float  #: The load it can carry; 1 if undeclared.
    load: float | None  #: Its shards' load, as a mean over `balancer.smoothing_horizon_s`.
    utilisation: float | None  #: That mean divided by capacity; null if capacity is undeclared.
    owned_load: float | None
    """The mean load of the shards that it owns now. In `load` and `utilisation`, a moving shard
    already counts at its next owner."""
    recent_load: float | None  #: Load in its last few heartbeats; null if silent or unmeasured.
    recent_utilisation: float | None  #: Recent load divided by capacity, if both are known.
    silent: bool | None  #: Whether it has sent no heartbeat for half a lease.
    backed_off: str | None  #: Why it receives no shards for now: `failed_starts` or `crashes`.
    cut_off: bool | None
    """Whether it gets no shards because of its links to workers, its store or its health check."""
    health_error: str  #: The last error of its own health check; empty unless that fails now.
    traffic: TrafficView | None  #: Its requests, if it is a web worker.
    shards: int  #: Number of shards it owns.
    starting: int | None  #: How many of them have not started; null if it is silent.
    failing: int | None  #: How many of them have a failing task; null if it is silent.
    restarts: int  #: How often, in the last 24 hours, a process of this name ended without leaving.
    restarted_at: str | None  #: When the last of these ends was noticed.
    problem: str  #: The `warning` in its last heartbeat; empty if it sent none.
    releasing: int  #: Number of shards it has been asked to stop.
    waiting: list[AwaitedWork]  #: The work that its moves and its drain wait for: the 10 oldest.
    heartbeat_age_s: float | None  #: Seconds since its last heartbeat.
    process: ProcessSignals | None  #: Its last reported saturation signals.
    joined_at: str  #: When it registered.
    drain: str | None  #: ID of the drain on it or its host.
    cordon: CordonView | None  #: The cordon on it or its host.
    leaving: bool  #: Whether it is shutting down.
    back_within_s: float | None  #: Seconds its shards will stay reserved, if it is restarting.
    evicted: bool  #: Whether an operator evicted it. Its shards move when its lease expires.
    warning: str | UnsetType = UNSET  #: The risk of a forced eviction, in the response to one.


class ExecutorsResponse(Struct, frozen=True, kw_only=True):
    """The executors of a namespace, sorted by name."""

    executors: list[ExecutorView]  #: Registered executors.
    returning: list[ReturningExecutor]  #: Restarting executors; empty with a `status` filter.


DrainState = Literal["draining", "blocked", "drained"]


class DrainView(Struct, frozen=True, kw_only=True):
    """A drain and its progress."""

    id: str  #: Drain ID.
    target: str  #: `executor/NAME`, `host/NAME` or `zone/NAME`.
    reason: str  #: The operator's reason.
    by: str  #: Who started the drain.
    since: str  #: When the drain started.
    until: str | None  #: When it expires; null if it does not.
    finished_at: str | None  #: When the target first became empty.
    state: DrainState
    """`blocked`: no remaining shard can move. `drained`: every shard has been released, and the
    work that belongs to no shard has ended."""
    result: Result
    """`ok`: it is drained, no state was lost, and the moved shards run. `lost`, `failing` or
    `starting`: it is drained, and that count is the first above 0. `pending`: it is not drained, or
    no leader has the executors' reports. `unknown`: it began before an upgrade.
    `restored`: like `ok`, but what it did before a restore is not known."""
    shards_left: int  #: Number of shards still on the target.
    shards_moved: int  #: Number of shards moved so far.
    shards_lost: int  #: Number of shards that did not stop cleanly, so their state may be lost.
    shards_starting: int  #: Number of moved shards that no regular heartbeat has confirmed to run.
    starting: list[str]  #: The keys of up to 10 of the shards in `shards_starting`.
    shards_failing: int
    """Number of moved shards that fail now, or have no responsive owner. A task or job that failed
    before its move does not count."""
    shards_failed_once: int  #: Number of moved shards whose single failure does not count.
    backed_off: list[str]  #: Up to 10 other executors that are backed off or cut off.
    blocked: list[BlockedShard]  #: Up to 100 shards that cannot move.
    shards_waiting: int  #: Number of shards whose move waits for running work.
    waiting: list[AwaitedWork]  #: The work that it waits for: the 10 oldest. Needs a leader.
    warnings: list[str]
    """Why `drained` may not be the intended result, such as a host without executors, failed stops
    or failing shards. A script should check that this is empty."""


class NamespaceUse(Struct, frozen=True, kw_only=True):
    """The executors of a host or zone in one namespace that are not drained."""

    namespace: str  #: Namespace name.
    shards: int  #: Number of shards that they own.
    is_draining: bool  #: Whether a drain covers each of them.


class UseElsewhere(Struct, frozen=True, kw_only=True):
    """A drain's host or zone that is still in use in other namespaces."""

    target: str  #: As in the drain.
    namespace_count: int  #: Number of those namespaces.
    namespaces: list[NamespaceUse]  #: The 10 in which it has the most shards.


class DrainsResponse(Struct, frozen=True, kw_only=True):
    """A list of drains."""

    drains: list[DrainView]  #: Active drains, oldest first.
    elsewhere: list[UseElsewhere]  #: Their targets in the other namespaces that the caller may see.
    has_hidden_namespaces: bool  #: Whether the caller is limited to some namespaces.
