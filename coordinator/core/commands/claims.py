"""Commands that recover ownership from executors after the cluster has lost state."""

from dataclasses import dataclass, field

from coordinator.core.model.formats import since_format
from coordinator.core.model.types import Claim


@dataclass(frozen=True, slots=True, kw_only=True)
class AdoptClaims:
    """Grant an executor the shards that it claims, under higher epochs."""

    namespace: str
    executor: str
    incarnation: str
    claims: tuple[Claim, ...]
    is_held: bool
    """True if the executor still runs the shards; false if it stopped them when its lease
    expired."""
    at_ms: int
    lease_s: float = 0.0
    """The duration of the executor's last lease. Other executors may hold an equally long one, so
    the claim window must outlast it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CloseWindow:
    """Close the claim window once all leases of a previous cluster have expired."""

    namespace: str
    created_revision: int
    """The revision that created the namespace, so that a recreated one keeps its window."""
    at_ms: int
    only_seals: bool = field(default=False, metadata=since_format(2))
    """Keep the window open, but accept no more claims."""
