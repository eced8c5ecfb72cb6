"""Commands that declare, retire, park and pin shards."""

from dataclasses import dataclass, field

from coordinator.core.model.actions import PARK_OPTIONS_FORMAT
from coordinator.core.model.formats import (
    KEPT_WAKES_FORMAT,
    PLACED_FORMAT,
    WAKES_FORMAT,
    since_format,
)
from coordinator.core.model.types import Claim, Placement


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclareShards:
    """Create shards in an open namespace."""

    namespace: str
    keys: tuple[str, ...]
    are_temporary: bool = field(default=False, metadata=since_format(2))
    """Set by a lookup: the new shards can time out. Otherwise none of the keys can from now on."""
    placements: tuple[Placement, ...] = field(default=(), metadata=since_format(PLACED_FORMAT))
    """The first owners of the shards that this command creates. Invalid ones are skipped."""
    at_ms: int = field(default=0, metadata=since_format(PLACED_FORMAT))
    """The time of these placements."""
    only_asleep: bool = field(default=False, metadata=since_format(WAKES_FORMAT))
    """Skip the keys without a wake, which an operator has deleted since this was planned."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndShards:
    """Retire shards at their owner's request, once it has stopped them."""

    namespace: str
    executor: str
    incarnation: str
    claims: tuple[Claim, ...]
    is_idle: bool
    """Whether the shards are unused. Otherwise the owner has finished them."""
    at_ms: int
    needs_confirmation: bool = field(default=False, metadata=since_format(WAKES_FORMAT))
    """The shards run again unless the owner confirms their ends. See `wake_transitions`."""
    cancels_wakes: bool = field(default=False, metadata=since_format(WAKES_FORMAT))
    """The shards' work is done."""
    is_own_timeout: bool = field(default=False, metadata=since_format(KEPT_WAKES_FORMAT))
    """The shards are unused, but `is_idle` is false, because the policy has no timeout."""

    @property
    def cause(self) -> str:
        """The cause in events and metrics."""
        return "idle" if self.is_idle or self.is_own_timeout else "finished"


@dataclass(frozen=True, slots=True, kw_only=True)
class RetireShard:
    """Delete a shard of an open namespace once its owner has stopped it."""

    namespace: str
    key: str
    by: str = ""
    at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkShard:
    """Stop a shard and leave it without an owner."""

    namespace: str
    key: str
    note: str
    by: str = ""
    at_ms: int = 0
    replaces_auto_park: bool = field(default=False, metadata=since_format(2))
    """Turn an automatic park into this one, which the leader does not retry."""
    until_ms: int | None = field(default=None, metadata=since_format(PARK_OPTIONS_FORMAT))
    """When the park ends by itself."""
    creates: bool = field(default=False, metadata=since_format(PARK_OPTIONS_FORMAT))
    """Create a missing shard as a lookup would."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkPoison:
    """Park a poison shard. Refused unless it is unassigned and has this many strikes."""

    namespace: str
    key: str
    strikes: int
    note: str
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ForgetStrikes:
    """Clear the crashes and failed starts (strikes) recorded against these shards."""

    namespace: str
    keys: tuple[str, ...]
    reason: str
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Stray:
    """A shard that an executor reports holding but does not own."""

    key: str
    executor: str
    epoch: int
    other: str | None
    """Another executor that reports holding it, preferably the owner."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NoteStrays:
    """Record events for stray shards. Ownership does not change."""

    namespace: str
    strays: tuple[Stray, ...]
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class UnparkShard:
    """Let a parked shard be assigned again."""

    namespace: str
    key: str
    reason: str = ""
    by: str = ""
    at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PinShard:
    """Keep a shard on one executor regardless of load."""

    namespace: str
    key: str
    executor: str
    note: str
    by: str = ""
    at_ms: int = 0
    until_ms: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class UnpinShard:
    """Remove a shard's pin."""

    namespace: str
    key: str
    reason: str = ""
    by: str = ""
    at_ms: int = 0
