"""Executors, and their hosts and zones."""

from msgspec import Struct

from shard_coordinator.views.requests import ExecutorRequestsView
from shard_coordinator.wire.protocol import ProcessSignals


class CordonView(Struct, frozen=True):
    """A cordon: the target keeps its shards but receives no new ones."""

    target: str = ""  #: `executor/NAME`, `host/NAME` or `zone/NAME`.
    reason: str = ""  #: The operator's reason.
    by: str = ""  #: Who set the cordon.
    since: str = ""  #: When the cordon was set.
    until: str | None = None  #: When it expires; null if it does not.


class AwaitedWork(Struct, frozen=True):
    """Running work, such as requests or jobs, that a move or a drain waits for."""

    executor: str  #: The executor that runs it.
    key: str | None = None  #: Its shard; null if it has none, like the requests of sticky sessions.
    count: int = 0  #: Number of requests or jobs.
    oldest_s: float = 0.0  #: How long the oldest has run.
    what: str = ""  #: The executor's description of the oldest, such as `POST /jobs/7`.
    left_s: float | None = None  #: Seconds until the executor interrupts it; null if it does not.


class TrafficView(Struct, frozen=True):
    """A web worker's requests. Totals count from the start of its process."""

    local: int = 0  #: Keyed requests that it received and ran itself.
    forwarded: int = 0  #: Keyed requests that it received and passed on.
    errors: dict[str, int] = {}  #: The error responses that it produced, by cause.
    wait_s: float = 0.0  #: The time that requests spent waiting for a shard.
    local_per_s: float | None = None
    """The rate in the last 10 to 20 s; null before the second report."""
    forwarded_per_s: float | None = None  #: Likewise.
    errors_per_s: float | None = None  #: Likewise.
    keys: int = 0  #: Keys in memory.
    unsaved_s: float = 0.0  #: The age of its oldest unsaved change.
    cannot_reach: list[str] = []  #: Hosts with running workers from which it gets no response.
    unreachable_from: list[str] = []  #: Hosts with workers that get no response from it.


class ExecutorView(Struct, frozen=True):
    """An executor's status. Fields that only the leader tracks may be None."""

    executor: str  #: Executor name.
    status: str = "active"  #: Only `active` executors receive new shards.
    host: str = ""  #: The machine it runs on.
    address: str = ""  #: Where routers reach it.
    zone: str = ""  #: Its reported zone.
    version: str = ""  #: Its reported software version.
    capacity: float = 1.0  #: The load it can carry; 1 if undeclared.
    load: float | None = None  #: Its shards' load, as a mean over `balancer.smoothing_horizon_s`.
    utilisation: float | None = None
    """That mean divided by capacity; null if capacity is undeclared."""
    shards: int = 0  #: Number of shards it owns.
    releasing: int = 0  #: Number of shards it has been asked to stop.
    heartbeat_age_s: float | None = None  #: Seconds since its last heartbeat.
    incarnation: str = ""  #: ID of the executor's current run.
    labels: dict[str, str] = {}  #: Its reported labels.
    process: ProcessSignals | None = None  #: Its last reported saturation signals.
    joined_at: str = ""  #: When it registered.
    drain: str | None = None  #: ID of the drain on it or its host.
    cordon: CordonView | None = None  #: The cordon on it or its host.
    leaving: bool = False  #: Whether it is shutting down.
    back_within_s: float | None = None
    """Seconds its shards will stay reserved, if it is restarting."""
    evicted: bool = False
    """Whether an operator evicted it. Its shards move when its lease expires."""
    warning: str = ""  #: The risk of a forced eviction, in the response to one.
    silent: bool | None = None  #: Whether it has sent no heartbeat for half a lease.
    backed_off: str | None = None
    """Why it receives no shards for now: `failed_starts` or `crashes`."""
    pool: str = "default"  #: The pool that its zone and labels select.
    max_shards: int | None = None  #: Its shard ceiling: the lower of its own and the policy's.
    max_memory: int | None = None  #: Its memory ceiling: the lower of its own and the policy's.
    memory: int = 0  #: Total memory of its shards, including incoming ones.
    waiting: list[AwaitedWork] = []
    """The work that its moves and its drain wait for: the 10 oldest."""
    cut_off: bool | None = None
    """Whether it gets no shards because of its links to workers, its store or its health check."""
    traffic: TrafficView | None = None  #: Its requests, if it is a web worker.
    starting: int | None = None  #: How many of its shards have not started; null if silent.
    failing: int | None = None  #: How many of them have a failing task; null if it is silent.
    restarts: int = 0
    """How often, in the last 24 hours, a process of this name ended without leaving."""
    restarted_at: str | None = None  #: When the last of these ends was noticed.
    problem: str = ""  #: The `warning` in its last heartbeat; empty if it sent none.
    recent_load: float | None = None
    """Load in its last few heartbeats; null if silent or unmeasured."""
    recent_utilisation: float | None = None  #: Recent load divided by capacity, if both are known.
    health_error: str = ""  #: The last error of its own health check; empty unless that fails now.
    owned_load: float | None = None
    """The mean load of the shards that it owns now. In `load` and `utilisation`, a moving shard
    already counts at its next owner."""
    requests: ExecutorRequestsView | None = None
    """Its shards' recent requests; null if it is silent, or has reported none."""
    call_address: str = ""  #: `HOST:PORT` at which routers call it, if it serves methods.


class ReturningExecutor(Struct, frozen=True):
    """An executor that is restarting. Its shards are reserved for it."""

    executor: str  #: Executor name.
    host: str = ""  #: The machine it ran on.
    version: str = ""  #: The software version it ran.
    shards: int = 0  #: Number of reserved shards.
    since: str = ""  #: When it left.
    window_s: float = 0.0  #: Length of the reservation in seconds. A new leader restarts the timer.


class ExecutorsPage(Struct, frozen=True):
    """Executors of a namespace."""

    executors: list[ExecutorView] = []
    returning: list[ReturningExecutor] = []


class HostView(Struct, frozen=True):
    """A host and its executors."""

    host: str  #: Host name.
    status: str = "active"  #: Only `active` hosts receive shards.
    drain: str | None = None  #: ID of the host's drain.
    cordon: CordonView | None = None  #: The host's cordon.
    executors: list[str] = []  #: Names of the executors on it.


class ZoneView(Struct, frozen=True):
    """A zone and its executors."""

    zone: str  #: Zone name.
    status: str = "active"  #: Only `active` zones receive shards.
    drain: str | None = None  #: ID of the zone's drain.
    cordon: CordonView | None = None  #: The zone's cordon.
    executors: list[str] = []  #: Names of the executors in it.
