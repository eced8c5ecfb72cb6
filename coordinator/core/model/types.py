"""Immutable records of namespaces and executors, and small values used in commands."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from msgspec import Struct

from coordinator.core.model.drained import FAILED_PARTS_FORMAT, BackoffMark
from coordinator.core.model.formats import (
    CALLS_FORMAT,
    STANDBY_FORMAT,
    UNSAVED_FORMAT,
    since_format,
)
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause

EPOCH_SHIFT_BITS: Final = 20
"""The epoch counter starts at `Unix seconds at bootstrap << 20`. A later cluster therefore starts
above this one's epochs, even after a million assignments per second."""

EPOCH_MAX: Final = 2**53 - 1
"""The largest integer that is safe for JSON readers that use doubles."""


class NamespaceKind(StrEnum):
    """A fixed namespace has shards "0" to "n-1". An open one creates shards on first use."""

    FIXED = "fixed"
    OPEN = "open"


class ExecutorStatus(StrEnum):
    """The status that an executor reports."""

    ACTIVE = "active"
    LEAVING = "leaving"


class CloseCause(StrEnum):
    """Why an incarnation was closed."""

    EXPIRED = "expired"
    SUPERSEDED = "superseded"
    EVICTED = "evicted"
    LEFT = "left"


class TargetKind(StrEnum):
    """What a drain or cordon applies to."""

    EXECUTOR = "executor"
    HOST = "host"
    ZONE = "zone"

    @property
    def since_format(self) -> int:
        """The storage format that introduced this value."""
        return 2 if self is TargetKind.ZONE else 1


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutorProfile:
    """The replicated attributes that an executor reports in its heartbeats."""

    host: str = ""
    address: str = ""
    zone: str = ""
    capacity: float = 1.0
    version: str = ""
    labels: tuple[tuple[str, str], ...] = ()
    status: ExecutorStatus = ExecutorStatus.ACTIVE
    back_within_s: float = 0.0
    """How soon a leaving executor expects to return. 0 if it leaves for good."""
    max_shards: int | None = field(default=None, metadata=since_format(2))
    max_memory: int | None = field(default=None, metadata=since_format(2))
    call_address: str = field(default="", metadata=since_format(CALLS_FORMAT))

    @property
    def has_ceiling(self) -> bool:
        """Whether the executor limits its own shards or memory."""
        return self.max_shards is not None or self.max_memory is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingRemoval:
    """Progress in reassigning a dead incarnation's shards, which can take several commands."""

    cause: CloseCause
    at_ms: int
    after: str = ""
    """The last key transferred to the successor. Keys are processed in sorted order."""
    is_crash: bool = False
    withhold_at: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Silence:
    """Proof that an incarnation's lease is not being renewed: see `MarkSilent`."""

    revision: int
    """Distinguishes this mark from earlier ones of the same incarnation."""
    silent_s: float
    """How long the incarnation had gone without a renewal when the mark was proposed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Executor:
    """A registered executor: its stable name and current incarnation."""

    id: str
    incarnation: str
    profile: ExecutorProfile
    joined_at_ms: int
    predecessor: str | None = None
    """A superseded incarnation that may still be running shards. The current one receives no
    assignments until the predecessor's lease has expired."""
    evicted: bool = False
    """The incarnation is closed. Its shards move when its lease expires."""
    given_up: bool = False
    """Exempt from the mass-failure hold: its shards move when its lease expires."""
    ending: PendingRemoval | None = None
    """Set while shards of a dead incarnation (the predecessor, if any) remain to be reassigned."""
    silence: Silence | None = field(default=None, metadata=since_format(2))


@dataclass(frozen=True, slots=True, kw_only=True)
class Reservation:
    """Keeps an executor's shards for it during an announced restart."""

    executor: str
    incarnation: str
    """The incarnation that left."""
    host: str
    version: str
    window_s: float
    """The duration, which each leader counts from when it first sees the reservation."""
    since_ms: int
    is_batched: bool = field(default=False, metadata=since_format(2))
    """Whether its shards are reserved, and later granted or freed, by several commands."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    """An operator's pause of the balancer."""

    reason: str
    by: str
    since_ms: int
    until_ms: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MassFailure:
    """An alarm: so many executors are unresponsive that a network fault is likely."""

    since_ms: int
    silent: int
    """The number of unresponsive executors when the alarm was raised."""
    total: int
    executors: tuple[str, ...]
    """A sample of their names."""
    proceeded_ms: int | None = None
    by: str = ""
    reason: str = ""

    @property
    def is_holding(self) -> bool:
        """Whether failover of all unresponsive executors is paused."""
        return self.proceeded_ms is None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimWindow:
    """A recovery period in which executors report their shards and none are placed."""

    lease_s: float
    """The longest lease that may remain from a previous cluster. The window outlasts it."""
    epoch_floor: int
    """Epochs at or above this were issued during the window."""
    needs_seal: bool = field(default=False, metadata=since_format(2))
    """The stored owners may be running shards that others claim. The window is therefore sealed,
    and then lasts another lease, in which the losers stop."""
    is_sealed: bool = field(default=False, metadata=since_format(2))
    standby_epoch: int = field(default=0, metadata=since_format(STANDBY_FORMAT))
    """The epoch counter when a restore made the namespace a standby, or 0. Lower epochs say nothing
    about who runs a shard, because another cluster may have assigned it since."""

    @property
    def phase(self) -> tuple[int, bool]:
        """Changes whenever the window's timer must start again."""
        return self.epoch_floor, self.is_sealed


@dataclass(frozen=True, slots=True, kw_only=True)
class CallKeys:
    """The secrets with which routers call a namespace's executors: see `RenewCallKey`."""

    keys: tuple[str, ...] = field(repr=False)
    """The newest is first."""
    renewed_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Namespace:
    """The configuration and overall status of one sharded service."""

    name: str
    kind: NamespaceKind
    shard_count: int
    policy: Policy
    created_at_ms: int
    created_revision: int
    """The revision that created the namespace, which distinguishes it from a deleted one of the
    same name."""
    lease_bound_s: float
    """The longest lease that an executor may still hold. After `policy.lease_ttl_s` is lowered,
    this keeps the old value until `SettleLease`."""
    policy_version: int = 1
    newest_version: str = ""
    """The version being deployed: the latest that an executor joined with and did not run
    before."""
    pause: Pause | None = None
    mass_failure: MassFailure | None = None
    window: ClaimWindow | None = None
    """The claim window, or None once the leader has closed it."""
    is_restoring: bool = field(default=False, metadata=since_format(2))
    """Whether an unfinished restore keeps the claim window open."""
    import_wait_until_ms: int = field(default=0, metadata=since_format(2))
    """Until when imported shards wait for their owners to join."""
    backoff_marks: tuple[BackoffMark, ...] = field(
        default=(), metadata=since_format(FAILED_PARTS_FORMAT)
    )
    unsaved: tuple[tuple[str, str], ...] = field(default=(), metadata=since_format(UNSAVED_FORMAT))
    """The executors and incarnations whose last heartbeat had an overdue change."""
    call_keys: CallKeys | None = field(default=None, metadata=since_format(CALLS_FORMAT))
    """None until an executor serves methods."""

    @property
    def standby_epoch(self) -> int:
        """That of the claim window; 0 unless the namespace is a standby."""
        return 0 if self.window is None else self.window.standby_epoch


@dataclass(frozen=True, slots=True)
class Claim:
    """A reference to one assignment of a shard."""

    key: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Incarnation:
    """One run of an executor's process."""

    executor: str
    incarnation: str


class Placement(Struct, frozen=True, gc=False):
    """A shard and its proposed owner."""

    key: str
    executor: str


@dataclass(frozen=True, slots=True)
class HandoffStart:
    """A proposed move. It is skipped unless the shard is still owned under `epoch`."""

    key: str
    epoch: int
    target: str
    cause: Cause
    note: str = ""  # The expected effect, shown in the `handoff_started` event.


def kind_error(kind: NamespaceKind, policy: Policy) -> str:
    """Return why `idle_shard_ttl_s` does not suit this kind of namespace, or "" if it does."""
    if kind is NamespaceKind.FIXED and policy.idle_shard_ttl_s is not None:
        return "is not allowed for a fixed namespace, whose shards never end"
    return ""
