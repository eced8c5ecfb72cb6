"""Records of operator actions: drains, cordons, and the data needed to undo an action.

Expiry uses the wall clock. A wrong clock ends an action early or late, but cannot affect a lease.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from coordinator.core.model.drained import DRAIN_RESULTS_FORMAT
from coordinator.core.model.formats import STANDBY_FORMAT, since_format
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import Executor, Pause, TargetKind

PARK_OPTIONS_FORMAT: Final = 9
"""Lets a park expire, and create its shard."""

Target = tuple[TargetKind, str]
"""The executor, host or zone that a drain or cordon applies to."""


class CutOff(StrEnum):
    """Why the leader has cordoned a worker. Each value is the reason of that cordon.

    The values identify the leader's own cordons in stored state, so they must never change. A
    leader that does not know one takes the cordon for an operator's, so the later ones also expire.
    """

    UNREACHABLE = "cut off from other workers; this cordon ends by itself"
    NO_STORE = "cannot use its store, while other workers can; this cordon ends by itself"
    UNHEALTHY = "fails its health check, while other workers pass; this cordon ends by itself"
    NEVER_HEALTHY = "has not passed its health check yet; this cordon ends by itself"


_AUTOMATIC_REASONS: Final = frozenset(CutOff)


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain:
    """Moves all shards off an executor, host or zone and blocks new ones."""

    id: str
    kind: TargetKind
    target: str
    reason: str
    by: str
    since_ms: int
    moved: int = 0
    """Shards that have left the target during this drain."""
    until_ms: int | None = None
    """Expiry time, or None for no expiry."""
    finished_ms: int | None = None
    """When the target first became empty."""
    serial: int = field(default=0, metadata=since_format(DRAIN_RESULTS_FORMAT))
    """Identifies it in `DrainedShard`; an undo reuses `id`. With 0, it records no result."""
    lost: int = field(default=0, metadata=since_format(DRAIN_RESULTS_FORMAT))
    """Shards whose stop has failed, or whose executor ended before it had stopped them."""
    is_restored: bool = field(default=False, metadata=since_format(STANDBY_FORMAT))
    """Whether it began before a restore. A backup does not say what it had done until then."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cordon:
    """Blocks new shards on an executor, host or zone, which keeps those it has."""

    kind: TargetKind
    target: str
    reason: str
    by: str
    since_ms: int
    until_ms: int | None = None
    """Expiry time, or None for no expiry."""

    @property
    def is_automatic(self) -> bool:
        """Whether the leader set it for a worker that is cut off."""
        return self.reason in _AUTOMATIC_REASONS and self.kind is TargetKind.EXECUTOR


@dataclass(frozen=True, slots=True, kw_only=True)
class UndoState:
    """The values that an operator action replaced. Empty if it replaced nothing."""

    pin: str | None = None
    note: str = ""
    """The reason for the pin or park."""
    until_ms: int | None = None
    """The expiry time of the pin or park."""
    drain: Drain | None = None
    cordon: Cordon | None = None
    pause: Pause | None = None
    policy: Policy | None = None
    policy_version: int = 0
    was_parked: bool = field(default=False, metadata=since_format(PARK_OPTIONS_FORMAT))
    """Whether the action only changed the expiry of a park."""


def targets_of(executor: Executor) -> tuple[Target, ...]:
    """Return the targets that include the executor, narrowest first."""
    return (
        (TargetKind.EXECUTOR, executor.id),
        (TargetKind.HOST, executor.profile.host),
        (TargetKind.ZONE, executor.profile.zone),
    )


def find_covering[Action: (Drain, Cordon)](
    actions: Mapping[Target, Action], executor: Executor
) -> Action | None:
    """Return the executor's own drain or cordon, or else that of its host or zone."""
    if not actions:  # The usual case; this runs on every heartbeat.
        return None
    own, host, zone = targets_of(executor)
    return actions.get(own) or actions.get(host) or actions.get(zone)
