"""Schemas for the executor and router protocol. See docs/protocol.md."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from coordinator.core.model.events import StopFailure
from coordinator.core.model.policy import LeaseLoss
from coordinator.core.model.reports import (
    Epoch,
    IncarnationId,
    ShardKey,
)
from shard_coordinator.wire.protocol import OwnerAnswer

ExecutorName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}$(?!\n)")]
SchedulingStatus = Literal["active", "cordoned", "draining", "drained"]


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

    give_up: list[ClaimRecord] | UnsetType = UNSET
    """Failing shards to try elsewhere. Stop each, and then acknowledge it as `failed`."""
    accepts_memory: bool = False  #: A heartbeat's `process` may include `memory`.
    wants_idle_offers: bool | UnsetType = UNSET
    """True if the executor's shards are limited in number, and may end. With an idle timeout, offer
    the idle ones to the `idle` route."""
    accepts_unused: bool = False
    """Acknowledgements may include `only_new`, `idle_timeout_s` and `new_timeout_s`."""
    accepts_clean_stops: bool = False
    """Acknowledgements may include `clean_stops`. False until every node has been upgraded."""
    accepts_ends: bool = False
    """Acknowledgements may include `confirms_ends` and `ends`. False until every node has been
    upgraded."""
    keeps_wakes: bool = False
    """Requests may include `wake`, `is_missing`, `has_wakes`, `now_ms` and `due_by_ms`. False
    until every node has been upgraded."""
    now_ms: int = 0  #: The leader's clock in Unix milliseconds.
    is_fixed: bool | UnsetType = UNSET  #: True in a fixed namespace, whose shards never end.
    wakes_are_full: bool | UnsetType = UNSET
    """True if no more keys can sleep. Do not report an idle shard that needs a wake."""
    accepts_requests: bool = False  #: A heartbeat may include `requests`.
    accepts_diagnostics: bool = False
    """A heartbeat may include the fields that report problems with wakes, calls, requests and
    messages."""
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
    retry: list[ClaimRecord] | UnsetType = UNSET
    """Failing shards that an operator wants retried. End the delay before each task's restart."""
    is_outage: bool | UnsetType = UNSET
    """True while most of the namespace fails, so that `regressions` may have a common cause."""
    file_mark: str | UnsetType = UNSET
    """If you send the label `shard-coordinator.file-mark`, that of the peer whose SQLite file you
    must share. If your file lacks this mark, start no shards, and report `leaving`."""
    file_mark_is_tentative: bool | UnsetType = UNSET
    """True if that peer's list of keys is not known, so that it may not be a peer at all."""
    ticket_digests: list[str] | UnsetType = UNSET
    """With `call_address`: the digests of the tickets with which routers may call this executor."""
    check_ports: list[str] | UnsetType = UNSET
    """Present while routers miss a port for calls. Keep trying to connect to these addresses, if
    there are any, and send `ports`."""


class AssignmentRecord(Struct, frozen=True, gc=False):
    """A shard assigned to an executor."""

    key: str  #: Shard key.
    epoch: int  #: The fencing token. It increases each time the shard is assigned.
    state: Literal["run", "prepare", "release"]  #: Run the shard, warm it up, or stop it.
    cause: Literal["balance", "end"] | UnsetType = UNSET
    """With `release`. `balance`: the move is optional, so never interrupt work for it. `end`: the
    shard is being parked or deleted, so admit no more work, and wait for running work as in a
    required move. Omitted for a required move."""
    last_stop_was_clean: bool | UnsetType = UNSET
    """With `run`: true if the previous owner has confirmed a stop without an error. It holds only
    for your first start of this epoch. Omitted in any doubt."""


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


class EndRecord(Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True):
    """A shard that was not used after its report as idle, and has stopped."""

    key: ShardKey  #: Shard key.
    epoch: Epoch  #: The epoch from the assignment.
    wake_in_s: Annotated[float, Meta(ge=0, le=1e9)] | UnsetType | None = UNSET
    """In how many seconds the key must run again, or null for never. If it is omitted, an earlier
    owner's wake stays. One that was due is repeated, for 11 days."""
    used_ms: Annotated[int, Meta(ge=0, le=2**53)] = 0
    """The shard's last use in Unix milliseconds. The `jobs` route returns it after the wake."""
    is_missing: bool = False
    """Without `wake_in_s`: the key's state was not found, which may pass. If the shard has had an
    earlier assignment, the key is treated as if it had a due wake. It needs `keeps_wakes`."""


class FinishRecord(Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True):
    """A running shard to retire."""

    key: ShardKey  #: Shard key.
    epoch: Epoch  #: The epoch from the assignment.
    wake: Literal["cancel", "keep", "confirm"] = "cancel"
    """With `keep`, the key's wake stays or is repeated. With `confirm`, the shard runs again unless
    you list it in `ends`. Both need `keeps_wakes`."""


class AcksRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An executor's acknowledgements. Late and repeated entries are harmless."""

    incarnation: IncarnationId  #: The incarnation that received the assignments.
    released: list[ClaimRecord] = []  #: Shards that have stopped.
    prepared: list[ClaimRecord] = []  #: Shards that have warmed up.
    failed: list[FailedClaim] = []  #: Shards that failed to start or warm up.
    idle: list[ClaimRecord] = []  #: Running shards to retire, unused for `idle_shard_ttl_s`.
    finished: list[FinishRecord] = []  #: Running shards to retire, because their work is done.
    failed_stops: Annotated[list[FailedStopRecord], Meta(max_length=1000)] = []
    """Recorded as `stop_failed` events, also for a closed incarnation. This releases nothing."""
    clean_stops: list[ClaimRecord] = []
    """Shards that ran, and have stopped in time and without an error. This releases nothing, so
    send it with `released`, or before you deregister. It needs `accepts_clean_stops`."""
    is_repeat: bool = False  #: Ignored.
    is_early: bool = False
    """The `idle` shards end before their timeout, for lack of room. It only affects a metric."""
    only_new: bool = False
    """Keep the `idle` shards that have had an earlier assignment."""
    confirms_ends: bool = False
    """Each `idle` shard runs again unless you list it in `ends`. It needs `accepts_ends`."""
    has_wakes: bool = False
    """You set wakes. A shard that you stop without an end gets a due wake, which stays until an
    owner answers it. It needs `keeps_wakes`."""
    now_ms: Annotated[int, Meta(ge=0, le=2**53)] = 0
    """Your clock in Unix milliseconds. If the leader's is a second or more ahead, each `wake_in_s`
    counts from this time. It needs `keeps_wakes`."""
    ends: list[EndRecord] = []
    """Confirms the ends of idle shards. This releases nothing, so send it with `released`."""


class IdleOfferRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The idle shards that an executor would end, if other shards needed their places."""

    incarnation: IncarnationId  #: The incarnation that runs them.
    count: Annotated[int, Meta(ge=0, le=10_000_000)]  #: How many there are.
    idle_s: Annotated[list[Annotated[float, Meta(ge=0, le=1e10)]], Meta(max_length=100)] = []
    """For how many seconds the least recently used of them have been unused."""


class CursorResponse(Struct, frozen=True, kw_only=True):
    """Confirmation of a change."""

    cursor: str  #: A revision that includes the change.
    kept: list[str] | UnsetType = UNSET
    """Present if the request has `idle` or `finished`: the keys that are exempt from retirement."""
    pinned: list[str] | UnsetType = UNSET
    """The `finished` keys that are kept only because of a pin. Absent if there are none."""


class OwnersRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Several shards to look up."""

    keys: Annotated[list[str], Meta(max_length=128)] = []  #: Shard keys.
    skip_invalid: bool = False
    """List an invalid key in `missing`. Otherwise it fails the request, and nothing is created."""


class MissingOwner(Struct, frozen=True, kw_only=True):
    """The error that a lookup of one shard would return."""

    key: str  #: Shard key.
    status: int  #: HTTP status code.
    reason: str  #: Stable, machine-readable error code.
    detail: str  #: Why the shard has no owner. The wording can change.
    cause: str | UnsetType = UNSET  #: For `shard_parked`: `operator` or `automatic`.
    retry_after_s: float | UnsetType = UNSET  #: Seconds to wait, if a retry can succeed.


class OwnersResponse(Struct, frozen=True, kw_only=True):
    """The owners of several shards. Each key is in one of the two lists."""

    owners: list[OwnerAnswer]  #: The shards that have an owner, or got one within 0.1 s.
    missing: list[MissingOwner]  #: The other shards, each with the reason.
