"""A heartbeat's body and its parts. The API decodes and publishes them, and the core reads them.

A *task* runs for as long as its shard is held, and each restart of it is an *attempt*. *Work* is
one message, request or `in_use()` block. A *job* is always a scheduled function, and each call of
it is a *run*. The one exception is the released name `needs_job`, which is about work.
"""

from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType

from coordinator.core.model.jobs import JOBS_MAX, OVERDUE_KEYS_MAX
from coordinator.core.model.policy import MEMORY_MAX, LeaseSeconds, ShardCount
from coordinator.core.model.types import EPOCH_MAX, ExecutorStatus

PORTS_MAX: Final = 256
"""In one list of a report about ports for calls."""

Measurement = Annotated[float, Meta(ge=0, le=1_000_000_000_000)]
Epoch = Annotated[int, Meta(ge=0, le=EPOCH_MAX)]
Count = Annotated[int, Meta(ge=0, le=EPOCH_MAX)]
ShardKey = Annotated[str, Meta(min_length=1, max_length=256)]
ReportedKeys = Annotated[tuple[ShardKey, ...], Meta(max_length=16_384)]
ShortText = Annotated[str, Meta(pattern=r"^[^\x00-\x1f\x7f-\x9f]{0,256}$(?!\n)")]
IncarnationId = Annotated[str, Meta(pattern=r"^[A-Za-z0-9-]{1,64}$(?!\n)")]
Capacity = Annotated[float, Meta(gt=0, le=1_000_000_000_000)]
HostName = Annotated[str, Meta(pattern=r"^([A-Za-z0-9][A-Za-z0-9._:@-]{0,127})?$(?!\n)")]
JobName = Annotated[str, Meta(pattern=r"^[^\x00-\x1f\x7f-\x9f]{1,128}$(?!\n)")]


class HeldShard(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """A shard that the executor holds."""

    epoch: Epoch  #: The epoch from the assignment.
    load: Measurement | None = None
    """Mean load since the last report, in capacity units. Omit it if there is no measurement."""


class MemorySignals(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The memory of a process's container, in bytes. It limits only the moves of balancing."""

    limit: Count  #: The size at which a process is killed.
    used: Count  #: Without what the kernel can drop, or the process can use again.
    of_shards: Count  #: The part of `used` that was added after joining.
    settled: Count  #: The number of shards that have had time to load their state.
    arrivals: Count = 0  #: The shards that have joined others here, and have had that time.
    of_arrivals: Count = 0  #: What `used` grew by meanwhile.


class ProcessSignals(Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True):
    """Signs that a process is saturated. They do not count as load."""

    cpu_cores: Measurement | None = None  #: CPU use of the whole process, in cores.
    event_loop_lag_s: Measurement | None = None  #: Event loop delay in seconds.
    backlog: Measurement | None = None  #: Amount of queued work.
    busy_ratio: Annotated[float, Meta(ge=0, le=1)] | None = None
    """The share of the time since the last heartbeat in which the process computed, was blocked or
    was throttled. At 1 it has no time left."""
    move_pause_s: Measurement | None = None
    """How long a shard's stop and start usually take together."""
    job_slots: Count = 0
    """Its slots for scheduled jobs, unless its user has declared a capacity, or for web requests.
    `busy_ratio` is then the share of them in use. A capacity that comes from them is not
    enforced."""
    memory: MemorySignals | None = None  #: Send it if the container has a memory limit.


class RunningWork(Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True):
    """Running work, such as requests or messages, that a move or a drain waits for."""

    count: Annotated[int, Meta(ge=0, le=EPOCH_MAX)]  #: How many pieces of work are running.
    oldest_s: Measurement = 0.0  #: How long the oldest has run.
    what: str = ""  #: Describes the oldest for operators. The first 128 characters are kept.
    left_s: Measurement | None = None  #: Seconds until the executor interrupts it, if it does.


class TaskFailures(Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True):
    """The consecutive failures of a held shard's task, which the executor restarts.

    A broken task and one that merely loses its connection now and then both fail repeatedly. The
    leader tells them apart by the work, such as messages, that succeeded: before the first failure
    (`worked_before`), and in the last failed attempt, either certainly (`did_work`) or possibly
    (`may_have_worked`).
    """

    count: Annotated[int, Meta(ge=1, le=EPOCH_MAX)]  #: Number of failures.
    for_s: Measurement  #: Seconds since the first of them.
    ran_s: Measurement = 0.0  #: How long the last failed attempt ran.
    running_s: Measurement = 0.0  #: How long the current attempt has run; 0 between attempts.
    did_work: bool | None = None
    """Whether work succeeded in or since the last failed attempt; null if that is unknown. If true,
    the failures count against neither the shard nor the executor."""
    needs_job: bool = False
    """A piece of work has failed, and none has succeeded since. The shard then counts as failing,
    however long its task runs."""
    may_have_worked: bool = False
    """The last failed attempt got far enough that it may have done work, so the shard is not parked
    for it."""
    worked_before: bool = False
    """Work succeeded on this executor before the first failure, so the shard was not broken when it
    arrived."""
    error: str = ""
    """The last error. The first 256 characters are kept. If omitted, the previous one stays."""
    fence_epoch: Epoch = 0  #: The epoch in the store, if its fence rejected a write.
    is_scheduled: bool = False
    """The failures are those of a scheduled job instead of a task, so the shard is never given up
    for them. Each run counts as an attempt and as a piece of work."""


class JobFailure(Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True):
    """A shard whose last run of a scheduled job has failed."""

    for_s: Measurement
    """Seconds since its first failed run here began, or else since the shard arrived."""
    last_s: Measurement | None = None
    """Seconds since its last failed run here began, if there was one."""
    ran_s: Measurement = 0.0  #: How long that run took.
    is_inherited: bool = False  #: Whether it was failing when the shard arrived.


class JobReport(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The state of one scheduled job, over all shards of an executor."""

    shards: Count = 0  #: The number of shards for which the job is scheduled.
    failing: Count = 0  #: Those whose last run has failed, here or on an earlier owner.
    regressed: Count = 0  #: Those of the failing shards that began to fail here.
    late: Count = 0  #: The shards whose run is overdue and has not begun, except retries.
    worked_s: Measurement | None = None  #: Seconds since a run last succeeded, if any has.
    failing_s: Measurement = 0.0  #: The median `for_s` of all failing shards.
    period_s: Measurement = 0.0  #: The time between the due times of a failing shard.
    failures: Annotated[dict[str, JobFailure], Meta(max_length=100)] = {}
    """By key, the failing shards with the lowest `for_s`."""
    schedule: str = ""  #: A description for operators. The first 256 characters are shown.
    running: Annotated[dict[str, Measurement], Meta(max_length=1000)] = {}
    """By key, the ages of the oldest runs that are under way, in seconds."""
    overdue: Annotated[dict[str, Measurement], Meta(max_length=OVERDUE_KEYS_MAX)] = {}
    """By key, the longest waits of 10 s or more, for a slot or for the run before."""


class TrafficReport(Struct, frozen=True, forbid_unknown_fields=True):
    """An executor's requests. The counts and `wait_s` are totals since its process started."""

    local: Count = 0  #: Keyed requests that it received and ran itself.
    forwarded: Count = 0  #: Keyed requests that it received and passed on.
    errors: Annotated[dict[str, Count], Meta(max_length=64)] = {}
    """The error responses that it produced, by cause. An unknown cause counts as `other`."""
    wait_s: Measurement = 0.0  #: The time that requests spent waiting for a shard.
    keys: Count = 0  #: Keys in memory.
    unsaved_s: Measurement = 0.0  #: The age of the oldest unsaved change.
    unreachable: Annotated[dict[str, Measurement], Meta(max_length=64)] = {}
    """By executor name, for how many seconds this executor has had no response from it."""
    store_worked_s: Measurement | None = None
    """Seconds since a call to its store last succeeded; null if none has."""
    store_failing_s: Measurement | None = None
    """For how many seconds it has been unable to use its store; null if it can."""
    store_error: str = ""  #: The store's last error. The first 256 characters are kept.


class RouterReport(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The executors whose ports for calls a router cannot reach, and some that it can."""

    router: IncarnationId  #: A random ID of the router.
    host: ShortText = ""  #: The router's machine, for operators.
    unreachable: Annotated[dict[ShortText, ShortText], Meta(max_length=PORTS_MAX)] = {}
    """By executor name, the `call_address` that has given no response for some seconds. It
    replaces the router's last list."""
    reached: Annotated[tuple[ShortText, ...], Meta(max_length=PORTS_MAX)] = ()
    """The names of executors that respond, starting with those of different hosts."""


class PortsReport(Struct, frozen=True, forbid_unknown_fields=True):
    """What an executor knows about its own port for calls, and about those in `check_ports`."""

    alone_s: Measurement = 0.0  #: Seconds since it has heard a router of another machine.
    reached: Annotated[tuple[ShortText, ...], Meta(max_length=PORTS_MAX)] = ()
    """The addresses at which its last attempt has succeeded."""
    unreachable: Annotated[dict[ShortText, Measurement], Meta(max_length=PORTS_MAX)] = {}
    """By address, for how many seconds its attempts have failed."""


class RequestTotals(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The requests of one method that have ended since the process started."""

    count: Count  #: Their number.
    errors: Count = 0  #: Those that have failed.
    timed: Count = 0  #: Those that have a duration, unlike long polls, streams and sockets.
    total_s: Measurement = 0.0  #: The sum of the durations.


class RecentRequests(RequestTotals, frozen=True, gc=False, forbid_unknown_fields=True):
    """The requests of an executor or a shard that have ended within `window_s`.

    While a shard's `running` requests have waited longer on average than those took, `timed` and
    `total_s` describe the running ones.
    """

    max_s: Measurement = 0.0  #: The longest duration or wait.
    error: str = ""  #: A shard's last error. The first 256 characters are shown.
    running: Count = 0
    """Those that have had no response for a second. Send it only after `accepts_diagnostics`."""


class RequestsReport(Struct, frozen=True, forbid_unknown_fields=True):
    """The requests that an executor's shards have served. They are only shown."""

    window_s: Measurement  #: The period of `recent` and `shards`: about a minute.
    recent: RecentRequests  #: Those of all its shards.
    median_shard_s: Measurement | None = None  #: The median of its shards' mean durations.
    shards: Annotated[dict[str, RecentRequests], Meta(max_length=20)] = {}
    """By key, its ten slowest shards, and the ten with the most errors."""
    methods: Annotated[dict[JobName, RequestTotals], Meta(max_length=32)] = {}
    """By method, for the metrics. Each name becomes a label, so it must not contain a key."""
    streams: Count = 0  #: Its open streams. Send it only after `accepts_diagnostics`.


class StuckReport(Struct, frozen=True, order=True, gc=False, forbid_unknown_fields=True):
    """The messages in one state, from and to the namespace."""

    count: Count = 0  #: Their number. The client library counts up to 100,000 for each store.
    oldest: str = ""  #: Describes the oldest for operators. The first 256 characters are kept.


class MessagesReport(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The messages in the executors' database that have not taken effect in time."""

    overdue: StuckReport = StuckReport()  #: Those that have been due for a minute, and are retried.
    dead: StuckReport = StuckReport()  #: Those that have failed for good.


class HealthReport(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The results of a program's own health check. Without any field, it has no result yet."""

    worked_s: Measurement | None = None  #: Seconds since it last passed; null if it never has.
    failing_s: Measurement | None = None  #: For how many seconds it has failed; null if it passes.
    error: str = ""  #: The last error, while it fails. The first 256 characters are kept.


class KeyListRecord(Struct, frozen=True, forbid_unknown_fields=True):
    """How an executor's list of keys differs from the namespace's shards."""

    digest: ShortText  #: Equal for executors that list the same keys, and only for those.
    unlisted: ReportedKeys = ()
    """Existing shards that the list lacks. The leader adds up the reports for one digest, and keeps
    these shards off its executors while another executor lists them."""
    declined: ReportedKeys = ()  #: Own unlisted shards, to move to an executor that lists them.
    updated: ReportedKeys = ()
    """Keys whose settings have changed. Their backoff or automatic park ends."""
    is_stale: bool = False
    """The last read failed or is overdue, so the list attracts no shards. With an empty `digest`,
    the first read is in progress, and other executors are preferred."""


class HeartbeatRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A lease renewal, with the executor's shards and their loads."""

    incarnation: IncarnationId  #: A random ID, generated at each process start.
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
    call_address: ShortText = ""
    """The Python kit's port for typed calls. Send it in every heartbeat. A join with it is refused
    until every node reads format 10."""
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
    ports: PortsReport | None = None  #: Only after a response with `check_ports`.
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
    requests: RequestsReport | None = None
    """Send it in every heartbeat once a shard has served one."""
    messages: MessagesReport | None = None
    """In every heartbeat while any is stuck, but only after `accepts_diagnostics`."""
    last_held: dict[ShardKey, Epoch] = {}  #: Epochs of shards stopped because the lease expired.
    lease_ttl_s: LeaseSeconds | None = None
    """The value from the last response. A cluster that lost its state waits this long before it
    assigns unclaimed shards, because an unreachable executor may have the same lease."""
