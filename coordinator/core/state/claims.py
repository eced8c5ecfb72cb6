"""Resolves competing claims to a shard after the cluster has lost state.

The highest epoch wins, because an epoch is issued only when the previous owner can no longer act.
"""

from enum import StrEnum
from typing import Final

from coordinator.core.model.shard import Shard, key_error
from coordinator.core.model.types import (
    EPOCH_MAX,
    EPOCH_SHIFT_BITS,
    ClaimWindow,
    Namespace,
    NamespaceKind,
)

EPOCH_SLACK_S: Final = 86_400
"""How far in the future a claimed epoch may lie. A day allows for a clock set to the wrong time
zone. Without a limit, one claim could exhaust the epoch counter."""

EPOCH_MARGIN: Final = 1 << 26
"""Epochs to skip after the highest known one, for those that were issued later and lost. It covers
67 million assignments, and puts the counter 64 s ahead."""


class ClaimResult(StrEnum):
    """The effect of a claim."""

    ADOPTED = "adopted"
    """The claimant gets the shard under a new epoch."""
    SETTLED = "settled"
    """The claimant already owns the shard."""
    LIFTED = "lifted"
    """Another executor still runs the shard and gets an epoch above the claimed one."""
    LOST = "lost"
    """Another executor received the shard after the claimant."""
    REFUSED = "refused"
    """The epoch is impossible, or the shard does not exist and cannot be created."""


def effective_epoch(window: ClaimWindow | None, shard: Shard) -> int:
    """Return the epoch that a claim to this shard is compared with.

    An epoch issued during the window does not show who owned the shard last, so the epoch of the
    winning claim is used instead.
    """
    if window is None:
        return shard.epoch
    if shard.epoch < window.standby_epoch:
        return 0
    return shard.claimed_epoch if shard.epoch >= window.epoch_floor else shard.epoch


def clock_epoch(at_ms: int) -> int:
    """Return the first epoch of a cluster that is founded at this time."""
    return (at_ms // 1000) << EPOCH_SHIFT_BITS


def epoch_ceiling(at_ms: int) -> int:
    """Return the highest epoch that any cluster can have issued by this time."""
    return min(((at_ms // 1000) + EPOCH_SLACK_S) << EPOCH_SHIFT_BITS, EPOCH_MAX - 1)


def recovery_base(clock_base: int, next_epoch: int) -> int:
    """Return the first epoch after a loss of entries, given the clock's and the surviving counter.

    The large margin is only for a clock that went back: a counter that is ahead of the clock would
    go back in a total loss.
    """
    gap = 1 << EPOCH_SHIFT_BITS
    went_back = clock_base + 2 * gap < next_epoch
    return max(clock_base, min(next_epoch + (EPOCH_MARGIN if went_back else gap), EPOCH_MAX))


def resolve_claim(
    info: Namespace,
    shard: Shard | None,
    executor: str,
    key: str,
    epoch: int,
    *,
    is_held: bool,
) -> ClaimResult:
    """Decide an executor's claim. `shard` is None if the key does not exist."""
    if shard is None:
        can_create = info.kind is NamespaceKind.OPEN and not key_error(key)
        return ClaimResult.ADOPTED if can_create else ClaimResult.REFUSED
    known = effective_epoch(info.window, shard)
    if shard.executor == executor:
        # The executor may have released this epoch in a log entry that was lost. It never restarts
        # a released epoch, so issue a new one, but only once.
        may_be_released = not is_held and epoch == shard.epoch == known
        return ClaimResult.ADOPTED if epoch > known or may_be_released else ClaimResult.SETTLED
    if shard.executor is None:
        return ClaimResult.ADOPTED if epoch >= known else ClaimResult.LOST
    if epoch <= known:
        return ClaimResult.LOST
    if is_held or info.window is None or shard.epoch < info.window.epoch_floor:
        return ClaimResult.ADOPTED
    # The owner still runs the shard and the claimant has stopped, so the owner keeps it. Its epoch
    # must exceed the claimed one, which a fenced store may have seen.
    return ClaimResult.LIFTED if epoch > shard.epoch else ClaimResult.LOST
