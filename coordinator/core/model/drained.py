"""The records from which a drain's result is derived. They name a drain by `Drain.serial`."""

from typing import Final, Self

from msgspec import Struct, structs

DRAIN_RESULTS_FORMAT: Final = 6


class DrainedShard(Struct, frozen=True, gc=False, array_like=True):
    """What recent drains have done to one shard."""

    moved_by: tuple[int, ...] = ()
    """The drains that it left while it was not known to fail."""
    moved_ms: int = 0
    """When it left the last of them."""
    lost_by: tuple[int, ...] = ()
    """The drains whose `lost` includes it."""
    was_interrupted: bool = False
    """Whether its task, before the last move, already raised after runs that may have worked."""

    def replace(self, **changes: object) -> Self:
        """Return a copy with these fields changed."""
        return structs.replace(self, **changes)


class FailureMark(Struct, frozen=True, gc=False, array_like=True):
    """Says that a shard has failed before or after a drain's move, and has not worked since."""

    since_ms: int
    attempt_s: float
    """How long an attempt took to fail. On a new owner, the shard looks healthy for as long."""
