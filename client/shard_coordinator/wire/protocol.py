"""Request and response bodies of the executor and router API. See `views` for the operator API.

Responses ignore unknown fields and give optional fields defaults, so that clients and nodes of
different versions work together. Requests omit default values.

Nodes also send the records whose fields have a `#:` comment. Those comments are the descriptions in
the OpenAPI document.
"""

from dataclasses import dataclass
from numbers import Integral, Real
from typing import Final, Literal

import msgspec
from msgspec import UNSET, Struct, UnsetType

from shard_coordinator.wire.messages import MessagesReport
from shard_coordinator.wire.ports import PortsReport
from shard_coordinator.wire.requests import RequestsReport
from shard_coordinator.wire.traffic import Traffic

FILE_MARK_LABEL: Final = "shard-coordinator.file-mark"
UNDECLARED_CAPACITY: Final = float("1")
"""The default capacity: equal to 1.0, but a distinct object. `omit_defaults` compares by identity,
so a heartbeat omits this value and includes a 1.0 that the user passed."""

_REVISION_DIGITS_MAX: Final = 20  # more than any revision needs, and cheap to parse


@dataclass(frozen=True, slots=True)
class Cursor:
    """A revision of a namespace in one cluster."""

    cluster_id: str
    revision: int

    @classmethod
    def parse(cls, text: str) -> Cursor:
        """Parse `"<cluster id>:<revision>"`. Raises ValueError for any other text."""
        cluster_id, colon, digits = text.rpartition(":")
        is_number = digits.isascii() and digits.isdigit() and len(digits) <= _REVISION_DIGITS_MAX
        if not colon or not cluster_id or not is_number:
            raise ValueError(f"not a cursor: {text[:100]!r}")
        return cls(cluster_id, int(digits))

    def __str__(self) -> str:
        return f"{self.cluster_id}:{self.revision}"


# Executor requests


class HeldShard(Struct, frozen=True, omit_defaults=True):
    """A shard in a heartbeat. An omitted `load` means that there is no new measurement."""

    epoch: int
    load: float | UnsetType = UNSET  # mean since the last report, in the unit of `capacity`


class MemorySignals(Struct, frozen=True):
    """The memory of the process's container, in bytes."""

    limit: int
    used: int  # without what the kernel can drop, or the process can use again
    of_shards: int  # the part of `used` that was added after joining
    settled: int  # the number of shards that have had time to load
    arrivals: int = 0  # the shards that have joined others here, and have had that time
    of_arrivals: int = 0  # what `used` grew by meanwhile


class ProcessSignals(Struct, frozen=True, omit_defaults=True):
    """Saturation measurements of the process, reported separately from shard loads."""

    cpu_cores: float | UnsetType = UNSET
    event_loop_lag_s: float | UnsetType = UNSET
    backlog: float | UnsetType = UNSET
    busy_ratio: float | UnsetType = UNSET  # 1 if the process has no time left
    move_pause_s: float | UnsetType = UNSET  # how long a stop and a start usually take
    job_slots: int = 0  # if they are the default capacity
    memory: MemorySignals | UnsetType = UNSET


class Work(Struct, frozen=True, omit_defaults=True):
    """Running requests or blocks for which a move or a drain waits."""

    count: int
    oldest_s: float
    what: str  # describes the oldest
    left_s: float | UnsetType = UNSET  # until the executor stops waiting


class Failures(Struct, frozen=True, omit_defaults=True):
    """The consecutive failures of a held shard's task, which the executor restarts."""

    count: int
    for_s: float  # since the first of them
    ran_s: float = 0.0  # how long the last failed attempt ran
    running_s: float = 0.0  # how long the current attempt has run; 0 between attempts
    error: str = ""  # if omitted, the leader keeps the one that it has
    fence_epoch: int = 0  # the store's epoch, if the error is a `FencedOut`
    did_work: bool | None = None  # in or since the last failed attempt; None if that is unknown
    needs_job: bool = False  # a block or a run has failed, and none has succeeded since
    may_have_worked: bool = False  # so the shard must not be parked for this attempt
    worked_before: bool = False  # one succeeded on this executor before the first failure
    is_scheduled: bool = False  # a scheduled job has failed, and not a task


class JobFailure(Struct, frozen=True, omit_defaults=True):
    """A shard whose last run of a scheduled job has failed."""

    for_s: float  # seconds since its first failed run here began, or else since the shard arrived
    last_s: float | None = None  # seconds since its last failed run here began, if there was one
    ran_s: float = 0.0  # how long that run took
    is_inherited: bool = False  # whether it was failing when the shard arrived


class JobReport(Struct, frozen=True, omit_defaults=True):
    """How one scheduled job fares on an executor."""

    shards: int = 0  # the shards for which the job is on
    failing: int = 0  # those whose last run has failed, here or on an earlier owner
    regressed: int = 0  # those of them that began to fail here
    late: int = 0  # the shards whose run is overdue and has not begun, except retries
    worked_s: float | None = None  # seconds since a run last succeeded, if any has
    failing_s: float = 0.0  # the median `for_s` of all failing shards
    period_s: float = 0.0  # the time between the due times of a failing shard
    failures: dict[str, JobFailure] = {}  # by key, the failing shards with the lowest `for_s`
    schedule: str = ""  # a description for operators
    running: dict[str, float] = {}  # by key, the ages of the oldest runs in seconds
    overdue: dict[str, float] = {}  # by key, the longest waits for a slot or for the run before


class KeyListReport(Struct, frozen=True, omit_defaults=True):
    """How an executor's list of keys differs from the namespace's shards."""

    digest: str
    unlisted: list[str] = []  # existing shards that the list lacks
    declined: list[str] = []  # own shards to move to an executor that lists them
    updated: list[str] = []  # keys with a new version
    is_stale: bool = False  # the last read failed or is overdue; without a digest, the first runs


class HealthReport(Struct, frozen=True, omit_defaults=True):
    """The results of the program's own health check. Empty until the first."""

    worked_s: float | None = None  # seconds since it last passed; None if it never has
    failing_s: float | None = None  # for how many seconds it has failed; None while it passes
    error: str = ""  # the last one, while it fails


class Heartbeat(Struct, frozen=True, omit_defaults=True):
    """The request that renews a lease and reports the executor's shards."""

    incarnation: str
    sequence: int
    shards: dict[str, HeldShard] | UnsetType = UNSET  # every held shard; omitted if unchanged
    status: Literal["active", "leaving"] = "active"
    back_within_s: float | UnsetType = UNSET  # when leaving: how long to reserve the shards
    joining: bool = False
    predecessor_dead: str = ""  # an earlier incarnation whose process is proven dead
    host: str = ""
    address: str = ""
    call_address: str = ""
    zone: str = ""
    capacity: float = UNDECLARED_CAPACITY
    version: str = ""
    labels: dict[str, str] = {}
    process: ProcessSignals | UnsetType = UNSET
    last_held: dict[str, int] = {}  # epochs that were held when the lease was lost
    lease_ttl_s: float | UnsetType = UNSET  # from the last response to this incarnation
    starting: list[str] = []  # keys in `shards` whose start has not completed
    max_shards: int | None = None
    max_memory: int | None = None
    memory: dict[str, int] = {}  # by key, for the shards that report it
    stopping: list[str] = []  # keys whose stop is waiting for its turn, or still within its time
    connected: list[str] = []  # keys in `shards` that have open connections
    busy: list[str] = []  # keys with long work, which balancing does not move
    waiting: dict[str, Work] = {}  # by key, for the stops that wait for work
    other_work: Work | UnsetType = UNSET  # work without a shard, for which a drain waits
    interrupted: int = 0  # requests and blocks, since the last successful heartbeat
    traffic: Traffic | UnsetType = UNSET
    ports: PortsReport | UnsetType = UNSET  # only after a response with `check_ports`
    failing: dict[str, Failures] | UnsetType = UNSET  # by key in `shards`, and sent only with it
    warning: str = ""  # for operators, in every heartbeat while it holds
    notice: str = ""  # like `warning`, but `cluster check` does not fail for it
    job_ages: dict[str, float] = {}  # by key, the seconds that its oldest work has run
    key_list: KeyListReport | UnsetType = UNSET
    runs_tasks: bool = False  # its shards are spread even under a low load
    child_errors: dict[str, str] = {}  # by key
    jobs: dict[str, JobReport] = {}  # by name
    wants_probe: bool = False  # after `follows_crash`, until a shard has worked
    health: HealthReport | UnsetType = UNSET
    requests: RequestsReport | UnsetType = UNSET
    messages: MessagesReport | UnsetType = UNSET


class EpochRef(Struct, frozen=True):
    """A shard key and epoch."""

    key: str
    epoch: int


class FailedStart(Struct, frozen=True, omit_defaults=True):
    """A failed start and its error message."""

    key: str
    epoch: int
    error: str
    fence_epoch: int = 0  # the store's epoch, if the error is a `FencedOut`
    idle_timeout_s: float = 0.0  # the shard ends after so long without a lookup
    new_timeout_s: float = 0.0  # likewise, if it has never started


StopFailure = Literal["error", "crashed", "late", "unfinished"]


class FailedStop(Struct, frozen=True, omit_defaults=True):
    """A shard whose state may not have been saved."""

    key: str
    epoch: int
    cause: StopFailure
    error: str = ""
    fence_epoch: int = 0  # the store's epoch, if the error is a `FencedOut`


class EndRef(Struct, frozen=True, omit_defaults=True):
    """A stopped shard that was not used after its report as idle."""

    key: str
    epoch: int
    wake_in_s: float | UnsetType | None = UNSET  # unset, an earlier owner's wake stays
    used_ms: int = 0
    is_missing: bool = False  # it has no time, because the key's state was not found


class FinishRef(Struct, frozen=True, omit_defaults=True):
    """A shard to retire, and whether to `cancel` its wake, `keep` it, or `confirm` its end."""

    key: str
    epoch: int
    wake: str = "cancel"


class Acks(Struct, frozen=True, omit_defaults=True):
    """Completed steps, failed starts and requests to retire. Safe to send late or twice."""

    incarnation: str
    released: list[EpochRef] = []
    prepared: list[EpochRef] = []
    failed: list[FailedStart] = []
    idle: list[EpochRef] = []  # running shards to retire
    finished: list[FinishRef] = []
    failed_stops: list[FailedStop] = []
    clean_stops: list[EpochRef] = []  # runs that have stopped in time and without an error
    is_early: bool = False  # `idle` ends for lack of room
    only_new: bool = False  # of `idle`, only the shards in their first assignment end
    confirms_ends: bool = False  # an `idle` shard runs again unless `ends` lists it
    ends: list[EndRef] = []
    has_wakes: bool = False  # the stopped shards may have later work
    now_ms: int = 0  # the executor's clock, with `ends` or `has_wakes`


class IdleOffer(Struct, frozen=True):
    """The idle shards that an executor would end for others."""

    incarnation: str
    count: int
    idle_s: list[float]  # of the least recently used ones


class JobProgress(Struct, frozen=True, gc=False, omit_defaults=True):
    """The record of one scheduled job of one shard. Times are on the leader's clock."""

    key: str
    job: str
    next_ms: int  # the earliest due time that has not run
    due_ms: int = 0  # of the last successful run, like the next two
    began_ms: int = 0
    duration_ms: int = 0
    error: str = ""
    error_ms: int = 0


class RequestedRun(Struct, frozen=True, omit_defaults=True):
    """A run that an operator has requested. The owner returns it with its progress."""

    id: str
    job: str
    key: str
    epoch: int
    requested_ms: int
    state: str = "waiting"  # or running, succeeded, failed or lost
    due_ms: int = 0
    duration_ms: int = 0
    error: str = ""


class JobsRequest(Struct, frozen=True, omit_defaults=True):
    """Records of scheduled jobs to write and to read. Safe to send late or twice."""

    incarnation: str
    stored_jobs: list[str] = []  # only the leader keeps the records of other jobs
    records: list[JobProgress] = []
    read: list[str] = []  # shard keys
    late_s: float = 0.0
    runs: list[RequestedRun] = []
    due_by_ms: dict[str, int] = {}  # for any key, by the jobs that wake keys


# Responses to executors


class HeartbeatAnswer(Struct, frozen=True):
    """The heartbeat response: the renewed lease and the executor's status."""

    lease_ttl_s: float
    heartbeat_interval_s: float
    cursor: str
    status: str = "active"
    term: int = 0
    on_lease_loss: str = "stop"
    not_renewed: list[str] = []  # shards excluded from the renewal: their release is overdue
    idle_shard_ttl_s: float | None = None
    report_interval_s: float = 0.0  # how long heartbeats may omit unchanged `shards`
    release_timeout_s: float | None = None
    can_hand_off: bool = True  # false if the executor is leaving and no other takes shards
    is_cut_off: bool = False  # it gets no shards, because its links, store or health check fail
    give_up: list[EpochRef] = []  # failing shards to stop, and then to acknowledge as `failed`
    listed_elsewhere: list[str] = []  # of `key_list.unlisted`
    report_starts: bool = False  # the leader wants a heartbeat as soon as new shards run
    wants_cpu_loads: bool = False  # another executor's loads do not include blocked time
    regressions: int = 0  # shards that began to fail here, and are not known to be broken
    backoff: str = ""  # why the executor is backed off: "failed_starts" or "crashes"
    is_outage: bool = False  # most of the namespace fails
    accepts_clean_stops: bool = False  # false until every node has been upgraded
    accepts_ends: bool = False  # false until every node has been upgraded
    keeps_wakes: bool = False  # likewise
    now_ms: int = 0  # the leader's clock
    is_fixed: bool = False  # the namespace's kind
    wakes_are_full: bool = False
    accepts_diagnostics: bool = False  # the heartbeat fields that 0.22.0 adds
    wants_idle_offers: bool = False  # the executor has a limit on its shards
    needs_room: bool = False  # another shard waits for a place
    has_job_runs: bool = False  # a `JobsRequest` would return requested runs
    follows_crash: bool = False  # at a join: the previous incarnation crashed soon after its start
    cut_off_cause: str = ""  # with `is_cut_off`
    retry: list[EpochRef] = []  # failing shards whose task restarts without its delay
    file_mark: str = ""  # the `FILE_MARK_LABEL` of the peer whose SQLite file it must share
    file_mark_is_tentative: bool = False  # that peer may have another list of keys
    ticket_digests: list[str] = []  # with `call_address`; see `call_tickets`
    check_ports: list[str] | None = None  # other executors' ports to try; see `ports`


class Assignment(Struct, frozen=True):
    """The desired state of one shard on an executor."""

    key: str
    epoch: int
    state: Literal["run", "prepare", "release"]
    cause: str = ""  # of a release: "balance", "end", or nothing for a required move
    last_stop_was_clean: bool = False  # only for the first start of this epoch


class AssignmentsAnswer(Struct, frozen=True):
    """An executor's complete assignments, or their changes if the request preferred a delta."""

    cursor: str
    assignments: list[Assignment]
    lease_ttl_s: float = 0.0
    removed: list[str] | None = None  # set only in a delta


class AcksAnswer(Struct, frozen=True):
    """The cursor at which the acknowledgements took effect."""

    cursor: str = ""
    kept: list[str] = []  # the idle and finished shards that are exempt from retirement
    pinned: list[str] = []  # the finished ones among those that would end without their pin


class IdleOfferAnswer(Struct, frozen=True):
    """The places that are needed."""

    end: int  #: Acknowledge so many shards as `idle`, the least recently used first.


class JobsAnswer(Struct, frozen=True):
    """The leader's time, and the records that were requested."""

    now_ms: int
    interval_s: float  # between requests for which no start or stop waits
    records: list[JobProgress]
    runs: list[RequestedRun] = []
    used_ms: dict[str, int] = {}  # the last use of the shards that their wake has just created
    woken_ms: dict[str, int] = {}  # the time of each wake that was due at its shard's assignment


# Responses to routers


class NextOwner(Struct, frozen=True):
    """The executor that receives a shard in a handoff."""

    executor: str  #: Executor name.
    address: str = ""  #: Where to reach it.


class OwnerAnswer(Struct, frozen=True):
    """The owner of a shard."""

    namespace: str  #: Namespace name.
    key: str  #: Shard key.
    executor: str  #: The owner's name.
    epoch: int  #: The fencing token. It increases each time the shard is assigned.
    address: str = ""  #: Where to reach the owner.
    host: str = ""  #: The owner's host.
    state: str = "owned"  #: `owned`, or the stage of a handoff.
    next: NextOwner | None = None  #: The next owner, during a handoff.
    cursor: str = ""  #: The revision that was read.


class RoutedExecutor(Struct, frozen=True):
    """An executor in the routing table."""

    address: str = ""  #: Where to send requests for its shards.
    host: str = ""  #: The machine it runs on.
    zone: str = ""  #: Its reported zone.
    status: str = "active"  #: Only `active` executors receive new shards.
    call_address: str = ""  #: Where `Router.ask` reaches it, if it serves methods.


class RoutingAnswer(Struct, frozen=True):
    """The routing table, or its changes since a cursor."""

    kind: Literal["snapshot", "delta"]  #: A snapshot replaces the table; a delta updates it.
    cursor: str  #: Pass this as `after` in the next poll.
    executors: dict[str, RoutedExecutor] = {}  #: Executors by name.
    owners: dict[str, tuple[str, int]] = {}  #: `[executor, epoch]` by shard key.
    moving: dict[str, str] = {}  #: The next owner of each shard in handoff.
    parked: list[str] = []  #: Keys of parked shards.
    removed: list[str] = []  #: In a delta, the keys that no longer have an owner.
    park_causes: dict[str, str] = {}  #: Who has parked each of those.


class DepartedAnswer(Struct, frozen=True):
    """What a node remembers of an executor that has left or was replaced, but was not evicted."""

    addresses: list[str] = []  #: The addresses that it had registered, oldest first.


class CallKeysAnswer(Struct, frozen=True):
    """The secrets with which the Python kit's routers call a namespace's executors."""

    keys: list[str] = []  #: The newest is first. Each is valid for about 20 minutes.

    def __repr__(self) -> str:
        return "CallKeysAnswer(<hidden>)"


# Errors


class FieldProblem(Struct, frozen=True):
    """An invalid field or parameter."""

    path: str = ""  #: Name of the field or parameter, such as `policy.lease_ttl_s`.
    message: str = ""  #: What is wrong with its value.


class Problem(Struct, frozen=True):
    """An RFC 9457 problem."""

    reason: str = ""
    title: str = ""
    status: int = 0
    detail: str = ""
    instance: str = ""
    cause: str = ""  # for `incarnation_closed` and `shard_parked`
    leader: str = ""
    retry_after_s: float | None = None
    errors: list[FieldProblem] = []


class MissingOwner(Problem, frozen=True):
    """The problem that a lookup of one shard would return."""

    key: str = ""


class OwnersAnswer(Struct, frozen=True):
    """The response to a lookup of several shards."""

    owners: list[OwnerAnswer]
    missing: list[MissingOwner] = []


def encoded(record: object) -> bytes:
    """Encode a record as JSON."""
    return msgspec.json.encode(record, enc_hook=_plain_value)


def _plain_value(value: object) -> str | int | float:
    """Convert the strings and numbers of libraries such as NumPy, which msgspec refuses."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, Real):
        return int(value) if isinstance(value, Integral) else float(value)
    raise TypeError(f"cannot send a {type(value).__name__} to the coordinator")


def decoded[T](body: bytes, record: type[T]) -> T:
    """Decode a record from JSON. Raises `msgspec.MsgspecError` if it is invalid."""
    return msgspec.json.decode(body, type=record)
