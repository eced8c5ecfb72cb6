"""Schemas for the executor and router protocol. See docs/protocol.md."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from coordinator.config.policy import LeaseSeconds, ShardCount
from coordinator.core.model.events import StopFailure
from coordinator.core.model.jobs import JOBS_MAX
from coordinator.core.model.policy import MEMORY_MAX, LeaseLoss
from coordinator.core.model.reports import (
    Epoch,
    HealthReport,
    HeldShard,
    JobReport,
    KeyListRecord,
    Measurement,
    ProcessSignals,
    RunningWork,
    ShardKey,
    ShortText,
    TaskFailures,
    TrafficReport,
)
from coordinator.core.model.types import EPOCH_MAX, ExecutorStatus

Incarnation = Annotated[str, Meta(pattern=r"^[A-Za-z0-9-]{1,64}$(?!\n)")]
Capacity = Annotated[float, Meta(gt=0, le=1_000_000_000_000)]
HostName = Annotated[str, Meta(pattern=r"^([A-Za-z0-9][A-Za-z0-9._:@-]{0,127})?$(?!\n)")]
ExecutorName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}$(?!\n)")]
JobName = Annotated[str, Meta(pattern=r"^[^\x00-\x1f\x7f-\x9f]{1,128}$(?!\n)")]
SchedulingStatus = Literal["active", "cordoned", "draining", "drained"]


class HeartbeatRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A lease renewal, with the executor's shards and their loads."""

    incarnation: Incarnation  #: A random ID, generated at each process start.
    sequence: Annotated[int, Meta(ge=0, le=EPOCH_MAX)]  #: Increase it for every attempt.
    status: ExecutorStatus = ExecutorStatus.ACTIVE  #: `leaving` starts a graceful shutdown.
    back_within_s: Annotated[float, Meta(ge=0, le=86_400)] | None = None
    """With `leaving`: reserve the shards for this many seconds, up to `return_window_s`."""
    joining: bool = False  #: True until this incarnation receives its first 200.
    predecessor_dead: Annotated[str, Meta(pattern=r"^[A-Za-z0-9-]{0,64}$(?!\n)")] = ""
    """An earlier incarnation with this name whose process has provably exited."""
    host: HostName = ""
    """The machine's name, for host drains. If it is empty, the incarnation keeps its host."""
    address: ShortText = ""  #: Where routers reach this executor. Send it in every heartbeat.
    zone: ShortText = ""
    """The executor's zone, for pools and drains. If it is empty, the incarnation keeps its zone."""
    capacity: Capacity | UnsetType = UNSET
    """The load this executor can carry. If omitted, its relative size is 1 with no load limit."""
    version: ShortText = ""  #: The executor's software version, used to detect deploys.
    labels: Annotated[dict[str, str], Meta(max_length=32)] = {}  #: Pools can select by these.
    max_shards: ShardCount | None = None  #: Lowers `max_shards_per_executor` for this executor.
    max_memory: Annotated[int, Meta(ge=1, le=MEMORY_MAX)] | None = None
    """Lowers `max_memory_per_executor` for this executor."""
    memory: dict[str, Annotated[int, Meta(ge=0, le=MEMORY_MAX)]] | None = None
    """The memory of held shards, by key. An omitted shard keeps its last value."""
    process: ProcessSignals | None = None  #: Saturation signals.
    shards: dict[str, HeldShard] | None = None
    """Every held shard, by key. Omitted or null means unchanged, so send `{}` for none. A
    recovering namespace returns 503 until the current leader has received the list."""
    starting: tuple[str, ...] = ()
    """Keys in `shards` whose start has not completed; other keys are ignored."""
    stopping: tuple[str, ...] = ()
    """Keys whose stop is waiting for its turn, or began less than `release_timeout_s` ago. Their
    release is not overdue. With `leaving`, list all held keys in the order in which to move
    them."""
    connected: tuple[str, ...] = ()
    """Keys in `shards` that have open connections; other keys are ignored. Balancing prefers to
    move other shards."""
    busy: tuple[str, ...] = ()
    """Held keys with work that has run for at least a second. Balancing does not move them."""
    waiting: dict[str, RunningWork] = {}
    """By key, the work that a stop waits for. List these keys in `stopping` too. Like `busy`, it
    does not depend on `shards`, and is empty if omitted."""
    other_work: RunningWork | None = None
    """Work that belongs to no shard. An executor that can have any always sends this. A drain is
    complete only after a heartbeat with `count` 0."""
    interrupted: Annotated[int, Meta(ge=0, le=2**31)] = 0
    """Requests and jobs that were cut short since the last successful heartbeat, for the
    metrics."""
    traffic: TrafficReport | None = None
    """The requests of an executor that forwards to others."""
    failing: dict[str, TaskFailures] | None = None
    """By key in `shards`, the tasks that failed and have not run for two minutes since. An executor
    that restarts tasks sends it with every `shards`, even if it is empty."""
    warning: str = ""
    """A problem that needs an operator, in every heartbeat while it lasts. The first 256 characters
    are kept."""
    notice: str = ""
    """Like `warning`, but `shardctl cluster check` only prints it."""
    job_ages: Annotated[dict[str, Measurement], Meta(max_length=100)] = {}
    """By key, the seconds that the shard's oldest job has run, for the 100 oldest. It does not
    depend on `shards`, and is empty if omitted."""
    child_errors: Annotated[dict[str, str], Meta(max_length=100)] = {}
    """By key, an error in background work beside which the shard keeps running. It is only shown.
    It does not depend on `shards`, and is empty if omitted."""
    key_list: KeyListRecord | None = None
    """In every heartbeat of an executor that runs only certain keys."""
    runs_tasks: bool = False
    """Whether its shards are background tasks, which are spread over all executors even under a low
    load."""
    jobs: Annotated[dict[JobName, JobReport], Meta(max_length=JOBS_MAX)] = {}
    """Every scheduled job of the executor, by name, in every heartbeat."""
    wants_probe: bool = False
    """After `follows_crash`, until a shard has worked: the executor is given a shard if it has
    none."""
    health: HealthReport | None = None
    """In every heartbeat of an executor that has a health check."""
    last_held: dict[ShardKey, Epoch] = {}  #: Epochs of shards stopped because the lease expired.
    lease_ttl_s: LeaseSeconds | None = None
    """The value from the last response. A cluster that lost its state waits this long before it
    assigns unclaimed shards, because an unreachable executor may have the same lease."""


class ClaimRecord(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """Identifies an assignment."""

    key: ShardKey  #: Shard key.
    epoch: Epoch  #: The epoch from the assignment.


class HeartbeatResponse(Struct, kw_only=True):
    """A renewed lease. A majority confirmed the leader after the heartbeat arrived."""

    lease_ttl_s: float  #: Length of the lease in seconds, counted from sending the heartbeat.
    heartbeat_interval_s: float  #: Seconds from sending this heartbeat to the next.
    status: SchedulingStatus  #: Only `active` executors receive new shards.
    cursor: str
    """The leader's position. Refuse the renewal if its revision is below that of a set of
    assignments that you had accepted from the same cluster when you sent the heartbeat."""
    term: int  #: The leader's Raft term.
    on_lease_loss: LeaseLoss = LeaseLoss.STOP
    """What to do if the lease expires while no quorum responds. It is always safe to stop."""
    not_renewed: tuple[str, ...] = ()
    """Shards excluded from the renewal, because their release is overdue or they have another
    owner. Stop them at once."""
    accepts_starting: bool = False
    """Always true, like the other `accepts_*` flags. Executors that check them keep working."""
    accepts_waiting: bool = False  #: Always true.
    accepts_traffic: bool = False  #: Always true.
    accepts_failing: bool = False  #: Always true.

    give_up: list[ClaimRecord] | UnsetType = UNSET
    """Failing shards to try elsewhere. Stop each, and then acknowledge it as `failed`."""
    accepts_store: bool = False  #: Always true.
    accepts_notice: bool = False  #: Always true.
    accepts_extensions: bool = False  #: Always true.
    accepts_jobs: bool = False  #: Always true.
    accepts_health: bool = False  #: Always true.
    accepts_memory: bool = False  #: A heartbeat's `process` may include `memory`.
    wants_idle_offers: bool | UnsetType = UNSET
    """True if the executor's shards are limited in number, and may end. With an idle timeout, offer
    the idle ones to the `idle` route."""
    accepts_unused: bool = False
    """Acknowledgements may include `only_new`, `idle_timeout_s` and `new_timeout_s`."""
    needs_room: bool | UnsetType = UNSET
    """True if another shard waits for a place that this executor could free."""
    has_job_runs: bool | UnsetType = UNSET
    """True if operators have requested runs of scheduled jobs. Fetch them from the `jobs` route."""
    follows_crash: bool | UnsetType = UNSET
    """For a readiness check, in the response to a join: the previous incarnation with this name
    ended without leaving, and is not known to have run for 10 minutes."""
    wants_cpu_loads: bool | UnsetType = UNSET
    """True while another executor sends no `busy_ratio`. To keep loads comparable, leave blocked
    and throttled time out of them."""
    listed_elsewhere: list[str] | UnsetType = UNSET
    """The keys in `key_list.unlisted` that another executor may list. Do not end these."""
    report_starts: bool | UnsetType = UNSET
    """True if further moves may wait for this executor's starts. To speed them up, send a heartbeat
    with `shards` as soon as newly assigned shards run."""
    is_cut_off: bool | UnsetType = UNSET
    """True if the executor gets no shards, because it and other executors cannot reach each other,
    or because its store or its health check fails while theirs works. It should then fail its
    readiness check. Otherwise omitted."""
    cut_off_cause: str | UnsetType = UNSET
    """With `is_cut_off`: `unreachable`, `no_store`, `unhealthy` or `never_healthy`."""
    idle_shard_ttl_s: float | UnsetType = UNSET
    """If present, acknowledge a shard as `idle` once it has been unused for this many seconds."""
    report_interval_s: float = 0.0
    """While the shards are unchanged, heartbeats may omit `shards` for this many seconds after the
    last one that had it. With 0, the leader needs the list now."""
    release_timeout_s: float | UnsetType = UNSET
    """The time for one stop."""
    can_hand_off: bool | UnsetType = UNSET
    """False if the executor is leaving and no other executor takes shards. Otherwise omitted."""
    regressions: int | UnsetType = UNSET
    """For a readiness check: about how many shards began to fail on this executor, even if they
    have moved since. Shards that fail everywhere while others work do not count."""
    backoff: str | UnsetType = UNSET
    """While the executor is backed off, the cause: `failed_starts` or `crashes`."""
    is_outage: bool | UnsetType = UNSET
    """True while most of the namespace fails, so that `regressions` may have a common cause."""


class AssignmentRecord(Struct, frozen=True, gc=False):
    """A shard assigned to an executor."""

    key: str  #: Shard key.
    epoch: int  #: The fencing token. It increases each time the shard is assigned.
    state: Literal["run", "prepare", "release"]  #: Run the shard, warm it up, or stop it.
    cause: Literal["balance", "end"] | UnsetType = UNSET
    """With `release`. `balance`: the move is optional, so never interrupt work for it. `end`: the
    shard is being parked or deleted, so admit no more work, and wait for running work as in a
    required move. Omitted for a required move."""


class AssignmentsResponse(Struct, frozen=True, kw_only=True):
    """The assignments of one incarnation: the full set, or a delta if the request prefers one."""

    cursor: str  #: Pass this as `after` in the next poll.
    lease_ttl_s: float  #: The policy's lease length in seconds. A poll does not renew the lease.
    assignments: list[AssignmentRecord]  #: Every assigned shard, or in a delta the changed ones.
    removed: list[str] | UnsetType = UNSET  #: Only in a delta: the keys to remove from the set.


class FailedClaim(Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True):
    """An assignment that could not be started or prepared."""

    key: ShardKey  #: Shard key.
    epoch: Epoch  #: The epoch from the assignment.
    error: Annotated[str, Meta(max_length=1024)] = ""  #: Error message, shown to operators.
    fence_epoch: Epoch = 0
    """The epoch in the store, if its fence rejected a write."""
    idle_timeout_s: Annotated[float, Meta(ge=0)] = 0.0
    """If not 0, a shard that a lookup created is retired when it has had no lookup for this long,
    and still fails."""
    new_timeout_s: Annotated[float, Meta(ge=0)] = 0.0
    """The same, but only for a shard that has never started."""


class FailedStopRecord(
    Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True
):
    """A run of a shard whose state may not have been saved."""

    key: ShardKey  #: Shard key.
    epoch: Epoch  #: The epoch under which it ran.
    cause: StopFailure  #: What went wrong.
    error: Annotated[str, Meta(max_length=1024)] = ""  #: Error message, shown to operators.
    fence_epoch: Epoch = 0
    """The epoch in the store, if its fence rejected a write."""


class AcksRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An executor's acknowledgements. Late and repeated entries are harmless."""

    incarnation: Incarnation  #: The incarnation that received the assignments.
    released: list[ClaimRecord] = []  #: Shards that have stopped.
    prepared: list[ClaimRecord] = []  #: Shards that have warmed up.
    failed: list[FailedClaim] = []  #: Shards that failed to start or warm up.
    idle: list[ClaimRecord] = []  #: Running shards to retire, unused for `idle_shard_ttl_s`.
    finished: list[ClaimRecord] = []  #: Running shards to retire, because their work is done.
    failed_stops: Annotated[list[FailedStopRecord], Meta(max_length=1000)] = []
    """Recorded as `stop_failed` events, also for a closed incarnation. This releases nothing."""
    is_repeat: bool = False  #: Set after `repeat_failed_stops`, so that they are counted only once.
    is_early: bool = False
    """The `idle` shards end before their timeout, for lack of room. It only affects a metric."""
    only_new: bool = False
    """Keep the `idle` shards that have had an earlier assignment."""


class IdleOfferRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The idle shards that an executor would end, if other shards needed their places."""

    incarnation: Incarnation  #: The incarnation that runs them.
    count: Annotated[int, Meta(ge=0, le=10_000_000)]  #: How many there are.
    idle_s: Annotated[list[Annotated[float, Meta(ge=0, le=1e10)]], Meta(max_length=100)] = []
    """For how many seconds the least recently used of them have been unused."""


class IdleOfferResponse(Struct, frozen=True, kw_only=True):
    """The places that are needed."""

    end: int  #: Acknowledge so many shards as `idle`, the least recently used first.


class CursorResponse(Struct, frozen=True, kw_only=True):
    """Confirmation of a change."""

    cursor: str  #: A revision that includes the change.
    kept: list[str] | UnsetType = UNSET
    """Present if the request has `idle` or `finished`: the keys that are exempt from retirement."""
    repeat_failed_stops: bool | UnsetType = UNSET
    """True if `failed_stops` got no events. Send them later."""


class NextOwner(Struct, frozen=True, kw_only=True):
    """The executor that receives a shard in a handoff."""

    executor: str  #: Executor name.
    address: str  #: Where to reach it.


class OwnerResponse(Struct, frozen=True, kw_only=True):
    """The owner of a shard."""

    namespace: str  #: Namespace name.
    key: str  #: Shard key.
    executor: str  #: The owner's name.
    address: str  #: Where to reach the owner.
    host: str  #: The owner's host.
    epoch: int  #: The fencing token. It increases each time the shard is assigned.
    state: Literal["owned", "preparing", "releasing"]  #: `owned`, or the stage of a handoff.
    next: NextOwner | None  #: The next owner, during a handoff.
    cursor: str  #: The revision that was read.


class OwnersRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Several shards to look up."""

    keys: Annotated[list[ShardKey], Meta(max_length=128)] = []  #: Shard keys.


class OwnersResponse(Struct, frozen=True, kw_only=True):
    """The owners of several shards."""

    owners: list[OwnerResponse]
    """Omits shards that got no owner within 0.1 s. A lookup of one of them gives the reason."""


class RoutedExecutor(Struct, frozen=True, kw_only=True):
    """An executor in the routing table."""

    address: str  #: Where to send requests for its shards.
    host: str  #: The machine it runs on.
    zone: str  #: Its reported zone.
    status: SchedulingStatus  #: Only `active` executors receive new shards.


class RoutingResponse(Struct, frozen=True, kw_only=True):
    """The routing table, or its changes since a cursor."""

    kind: Literal["snapshot", "delta"]  #: A snapshot replaces the table; a delta updates it.
    cursor: str  #: Pass this as `after` in the next poll.
    executors: dict[str, RoutedExecutor]  #: Executors by name.
    owners: dict[str, tuple[str, int]]  #: `[executor, epoch]` by shard key.
    moving: dict[str, str]  #: The next owner of each shard in handoff.
    parked: list[str]  #: Keys of parked shards.
    removed: list[str]  #: In a delta, the keys that no longer have an owner.


class DepartedResponse(Struct, frozen=True, kw_only=True):
    """What a node remembers of an executor that has left or was replaced, but was not evicted."""

    addresses: list[str]  #: The addresses that it had registered, oldest first.
