"""Schemas for executors, hosts, drains and cordons."""

from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from coordinator.api.schemas.actions import Lifetime, Reason
from coordinator.api.schemas.data_plane import SchedulingStatus
from coordinator.core.model.reports import IncarnationId, ProcessSignals
from shard_coordinator.views import (
    AwaitedWork,
    CordonView,
    DrainView,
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
