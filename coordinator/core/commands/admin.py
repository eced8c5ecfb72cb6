"""Commands for policies, drains, cordons, balancer pauses and undo."""

from dataclasses import dataclass, field

from coordinator.core.model.actions import PARK_OPTIONS_FORMAT
from coordinator.core.model.drained import (
    DRAIN_RESULTS_FORMAT,
    FAILED_PARTS_FORMAT,
    BackoffMark,
    FailedParts,
)
from coordinator.core.model.formats import since_format
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import TargetKind


@dataclass(frozen=True, slots=True, kw_only=True)
class SetPolicy:
    """Replace the policy; refused if `expected_version` is given and is not current."""

    namespace: str
    policy: Policy
    expected_version: int | None = None
    by: str = ""
    at_ms: int = 0
    reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SettleLease:
    """Record that a shortened lease is in full effect: all earlier, longer leases have expired."""

    namespace: str
    policy_version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RenewCallKey:
    """Give the namespace a new call key, if one is due."""

    namespace: str
    key: str = field(repr=False)
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StartDrain:
    """Move all shards off an executor or host."""

    namespace: str
    id: str
    kind: TargetKind
    target: str
    reason: str
    by: str
    at_ms: int
    until_ms: int | None = None
    replaces_expiry: bool = field(default=False, metadata=since_format(3))
    """Give an existing drain this expiry. Otherwise it is unchanged."""
    records_result: bool = field(default=False, metadata=since_format(DRAIN_RESULTS_FORMAT))
    """Whether a new drain records what becomes of its shards."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MarkFailures:
    """Give shards a `FailureMark`, and remove it from those that work again."""

    namespace: str
    failing: tuple[tuple[str, float], ...]
    """Each key, with the seconds that an attempt takes to fail."""
    recovered: tuple[str, ...]
    interrupted: tuple[tuple[str, bool], ...]
    """By key, the new value of `DrainedShard.was_interrupted`."""
    at_ms: int
    parts: tuple[tuple[str, FailedParts], ...] = field(
        default=(), metadata=since_format(FAILED_PARTS_FORMAT)
    )
    """For each key in `failing`, what fails."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MarkBackoffs:
    """Replace `Namespace.backoff_marks`."""

    namespace: str
    marks: tuple[BackoffMark, ...]
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class EndDrain:
    """Remove a drain, so that the target can receive shards again."""

    namespace: str
    kind: TargetKind
    target: str
    reason: str = ""
    by: str = ""
    at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StartCordon:
    """Stop assigning new shards to an executor or host."""

    namespace: str
    kind: TargetKind
    target: str
    reason: str
    by: str
    at_ms: int
    until_ms: int | None = None
    replaces_expiry: bool = field(default=False, metadata=since_format(3))
    """Give an existing cordon this expiry. Otherwise it is unchanged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndCordon:
    """Remove a cordon."""

    namespace: str
    kind: TargetKind
    target: str
    reason: str = ""
    by: str = ""
    at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PauseBalancer:
    """Stop balancing moves until resumed or until `until_ms`."""

    namespace: str
    reason: str
    by: str
    at_ms: int
    until_ms: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeBalancer:
    """End a balancer pause."""

    namespace: str
    reason: str = ""
    by: str = ""
    at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class FinishDrains:
    """Mark drains as finished. Targets that still have shards are skipped."""

    namespace: str
    targets: tuple[tuple[TargetKind, str], ...]
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpireActions:
    """Remove the drains, cordons, pins, parks and pause that have expired by `at_ms`."""

    namespace: str
    at_ms: int
    pins: tuple[str, ...] | None = field(default=None, metadata=since_format(3))
    """The shards whose pins to remove if they have expired. With None, each node takes them from
    its index, whose order differs between nodes."""
    parks: tuple[str, ...] = field(default=(), metadata=since_format(PARK_OPTIONS_FORMAT))
    """The shards whose parks to end if they have expired."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UndoAction:
    """Undo an operator action, unless a later change conflicts with that."""

    namespace: str
    event: int
    """The id of the action's event."""
    reason: str
    by: str
    at_ms: int
