"""Commands for executors that join, restart and leave."""

from dataclasses import dataclass, field

from coordinator.core.model.formats import DESCRIPTIONS_FORMAT, since_format
from coordinator.core.model.types import CloseCause, ExecutorProfile, Incarnation, Placement


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinExecutor:
    """Register an incarnation, superseding any other with the same executor name."""

    namespace: str
    executor: str
    incarnation: str
    profile: ExecutorProfile
    at_ms: int
    predecessor_dead: str = ""
    """An incarnation known to have exited. If it holds the shards, the lease wait is skipped."""
    is_crash: bool = False
    """Whether the predecessor crashed. If so, each shard inherited immediately gets a strike."""
    withhold_at: int = 0
    """With `is_crash`, unassign shards that reach this many crashes. With 0, none are
    unassigned."""
    claimed: int | None = None
    """The highest epoch held from a previous cluster, or 0 if none. None for a new process."""
    epoch_floor: int = field(default=0, metadata=since_format(4))
    """The minimum for new epochs, including those that this command issues."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateExecutor:
    """Update the profile of a live incarnation."""

    namespace: str
    executor: str
    incarnation: str
    profile: ExecutorProfile
    at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class InheritShards:
    """Transfer a predecessor's shards to its successor after its lease has expired."""

    namespace: str
    executor: str
    predecessor: str
    at_ms: int
    is_crash: bool = False
    withhold_at: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class EvictExecutor:
    """Close an incarnation for an operator. Its shards move when its lease expires."""

    namespace: str
    executor: str
    reason: str = ""
    by: str = ""
    at_ms: int = 0
    incarnation: str = ""
    """The incarnation to evict, so that a newer one is spared. Empty means the current one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CloseIncarnation:
    """Remove an incarnation that can no longer act, and reassign or free its shards."""

    namespace: str
    executor: str
    incarnation: str
    cause: CloseCause
    placements: tuple[Placement, ...]
    at_ms: int
    reserve_s: float = 0.0
    """How long to reserve the freed shards for the next incarnation. 0 reserves nothing."""
    is_crash: bool = False
    withhold_at: int = 0
    is_batched: bool = field(default=False, metadata=since_format(2))
    """See `Reservation.is_batched`."""
    has_exited: bool = field(default=False, metadata=since_format(DESCRIPTIONS_FORMAT))
    """Whether the event says that the process is known to have exited."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContinueRemoval:
    """Reassign the next batch of a dead incarnation's shards."""

    namespace: str
    executor: str
    incarnation: str
    placements: tuple[Placement, ...]
    """New owners, used if there is no successor."""
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class EndReservation:
    """Free the shards of an executor that did not return in time."""

    namespace: str
    executor: str
    incarnation: str
    """The incarnation that left."""
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SettleReserved:
    """Grant or free some shards of a batched reservation that has ended."""

    namespace: str
    executor: str
    keys: tuple[str, ...]
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MarkSilent:
    """Record that no leader has renewed these incarnations in the last `silent_s` seconds.

    They are renewed again only after an `UpdateExecutor`, so their leases run on across elections.
    """

    namespace: str
    incarnations: tuple[Incarnation, ...]
    silent_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class MarkUnsaved:
    """Replace `Namespace.unsaved`, so that any leader can report the loss if one of them ends."""

    namespace: str
    incarnations: tuple[Incarnation, ...]
