"""Commands that assign shards and move them between executors."""

from dataclasses import dataclass, field

from coordinator.core.model.events import StopFailure
from coordinator.core.model.formats import (
    CLEAN_STOPS_FORMAT,
    DESCRIPTIONS_FORMAT,
    KEPT_WAKES_FORMAT,
    WAKES_FORMAT,
    since_format,
)
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import Claim, HandoffStart, Placement


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignShards:
    """Assign shards that have no owner. Others are skipped."""

    namespace: str
    placements: tuple[Placement, ...]
    cause: Cause
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StartHandoffs:
    """Start moves between live executors. Stale moves are skipped."""

    namespace: str
    moves: tuple[HandoffStart, ...]
    at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class AbortHandoffs:
    """Cancel handoffs, leaving each shard with its owner."""

    namespace: str
    claims: tuple[Claim, ...]
    at_ms: int
    why: str = field(default="", metadata=since_format(DESCRIPTIONS_FORMAT))
    """The detail of their events."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MarkOverdue:
    """Stop renewing the leases of shards that were not released in time."""

    namespace: str
    claims: tuple[Claim, ...]
    at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class FinishOverdue:
    """Complete overdue handoffs whose shard leases have expired."""

    namespace: str
    claims: tuple[Claim, ...]
    at_ms: int
    records_failures: bool = field(default=False, metadata=since_format(3))
    """Whether each of them also gets a `stop_failed` event."""


@dataclass(frozen=True, slots=True)
class FailedStop:
    """A run of a shard whose state may not have been saved."""

    key: str
    epoch: int
    cause: StopFailure
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordFailedStops:
    """Record an executor's failed stops as events."""

    namespace: str
    executor: str
    stops: tuple[FailedStop, ...]
    at_ms: int


@dataclass(frozen=True, slots=True)
class ConfirmedEnd:
    """An owner's word that a stopped shard was not used after its report as idle."""

    key: str
    epoch: int
    wake_ms: int | None = None
    """When the key must run again."""
    used_ms: int = 0
    keeps_wake: bool = False
    """The owner has no answer, so an earlier owner's wake stays or is repeated."""
    misses_state: bool = field(default=False, metadata=since_format(KEPT_WAKES_FORMAT))
    """With `keeps_wake`: the key has run before, but its state was not found. It gets a wake."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Acknowledge:
    """Report the shards that an executor stopped, warmed up or failed to start."""

    namespace: str
    executor: str
    incarnation: str
    released: tuple[Claim, ...]
    prepared: tuple[Claim, ...]
    failed: tuple[Claim, ...]
    at_ms: int
    clean_stops: tuple[Claim, ...] = field(default=(), metadata=since_format(CLEAN_STOPS_FORMAT))
    """Runs that have stopped without an error, and never start again. This releases nothing."""
    ends: tuple[ConfirmedEnd, ...] = field(default=(), metadata=since_format(WAKES_FORMAT))
    """This releases nothing either."""
    never_started: tuple[str, ...] = field(default=(), metadata=since_format(WAKES_FORMAT))
    """The keys in `failed` that have not started under any epoch."""
    has_wakes: bool = field(default=False, metadata=since_format(KEPT_WAKES_FORMAT))
    """Whether the executor sets wakes, so that the shards which it has stopped may need one."""
    clock_lead_ms: int = field(default=0, metadata=since_format(KEPT_WAKES_FORMAT))
    """How far `at_ms` is ahead of the executor's clock. Wakes follow the earlier of the two."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ForgetCleanStops:
    """Drop the confirmed stops, because the log may have lost what happened after them."""

    namespace: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveShard:
    """Move a shard at an operator's request."""

    namespace: str
    key: str
    target: str
    at_ms: int
    reason: str = ""
    by: str = ""
