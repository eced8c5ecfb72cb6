"""The reconciler's per-shard state, and its record of released epochs."""

import enum
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from typing import Final

from shard_coordinator._support.user_code.redaction import redacted

# Attempts to start a shard. Three attempts in about a second survive a brief dependency failure
# without keeping the shard from other executors for long.
START_TRIES_MAX: Final = 3
START_RETRY_S: Final = 0.25  # first retry delay; each further one is four times as long
# How long a prepared shard is kept after it disappears from the assignments, which can happen
# between the old owner's release and the grant. This equals the default release timeout.
PREPARED_LINGER_S: Final = 30.0
# A stop counts as hung once it has delayed a new assignment of the same shard for this long, or for
# one lease if that is longer. The assignment is then reported as failed.
HUNG_STOP_S: Final = 5.0
HUNG_STOP: Final = "the shard's previous on_stop has not returned"
# Number of shards whose released epoch is remembered, in case a node assigns that epoch again.
RELEASED_MAX: Final = 65_536
_NO_TIMER: Final = 0.0  # in the past, so that the reconciler wakes up and starts the timer


class Phase(enum.Enum):
    """The lifecycle phase of a local shard.

    A shard usually goes from STARTING to RUNNING to STOPPING, and is then forgotten. In a handoff
    with `on_prepare`, PREPARING and PREPARED come first.
    """

    PREPARING = enum.auto()  # an error leads to FAILED
    PREPARED = enum.auto()  # waits for the grant, and goes to STOPPING if none comes
    STARTING = enum.auto()  # an error leads to BACKING_OFF, or after the last attempt to FAILED
    RUNNING = enum.auto()
    STOPPING = enum.auto()  # also while the stop is queued; if it is withdrawn, RUNNING again
    BACKING_OFF = enum.auto()  # waits for the next STARTING
    FAILED = enum.auto()  # no more attempts for this epoch


IN_CALLBACK: Final = (Phase.PREPARING, Phase.STARTING, Phase.STOPPING)
LIVE: Final = (*IN_CALLBACK, Phase.PREPARED, Phase.RUNNING)
_AFTER_START: Final = (Phase.RUNNING, Phase.STOPPING)  # hashing an enum for a set is much slower


@dataclass(slots=True)
class LocalShard:
    """One run of a shard in this process, from its first callback to the end of its stop."""

    key: str
    epoch: int
    phase: Phase

    # The callbacks that have succeeded. STOPPING can follow either.
    was_prepared: bool = False
    was_started: bool = False

    # Why it may have another owner before its stop ends. These are never cleared.
    is_orphan: bool = False  # its incarnation has been closed
    was_withheld: bool = False  # its release was overdue, so heartbeats no longer renew it
    lost_lease: bool = False

    # Why it must stop, even if it is still assigned here.
    is_revoked: bool = False  # lost ownership while starting, or while its stop was queued
    is_given_up: bool = False  # its task keeps failing, so its stop ends in FAILED
    must_restart: bool = False  # its settings have changed since its start began

    # Failures. FAILED reports the last one.
    failed_starts: int = 0
    error: str = ""
    fence_epoch: int = 0  # of `error`

    # When the phase's wait ends. Only PREPARED, BACKING_OFF and STOPPING have one: see
    # `start_linger_timer`, `record_failed_start` and `start_hung_stop_timer`.
    wait_ends_at: float = _NO_TIMER
    blocked_epoch: int = 0  # the assignment for which the timer of a hung stop runs

    @property
    def is_running(self) -> bool:
        """Whether the shard started successfully and has not finished stopping."""
        return self.was_started and self.phase in _AFTER_START

    @property
    def is_held(self) -> bool:
        """Whether heartbeats report the shard: from the start callback to the end of the stop.

        Revoked starts and orphans are excluded, because another executor may own them.
        """
        if self.is_orphan:
            return False
        return self.is_running or (self.phase is Phase.STARTING and not self.is_revoked)

    @property
    def may_be_reassigned(self) -> bool:
        """Whether the coordinator may assign the shard again without waiting for its stop."""
        return self.is_orphan or self.was_withheld or self.lost_lease

    def blocks(self, epoch: int) -> bool:
        """Whether this shard's unfinished stop delays an assignment of `epoch`."""
        if self.phase is not Phase.STOPPING or not self.may_be_reassigned:
            return False
        if self.lost_lease:  # a regained lease brings back the same epoch
            return epoch >= self.epoch
        return epoch > self.epoch

    def is_wait_over(self, now: float) -> bool:
        """Whether the timer of the current phase has expired."""
        return now >= self.wait_ends_at

    def start_hung_stop_timer(self, epoch: int, ends_at: float) -> None:
        """Limit how long the stop may delay `epoch`, unless that timer already runs."""
        if self.blocked_epoch != epoch:
            self.blocked_epoch, self.wait_ends_at = epoch, ends_at

    def start_linger_timer(self, now: float) -> None:
        """Limit how long a prepared shard may be unassigned, unless that timer already runs."""
        if self.wait_ends_at == _NO_TIMER:
            self.wait_ends_at = now + PREPARED_LINGER_S

    def cancel_linger_timer(self) -> None:
        """Keep a prepared shard, because it is assigned again."""
        self.wait_ends_at = _NO_TIMER

    def record_failed_start(self, error: str, now: float) -> bool:
        """Back off, or fail after the last attempt. Return whether the start will be retried."""
        self.was_prepared = False  # a failed start also cleans up after `on_prepare`
        self.failed_starts += 1
        if self.failed_starts >= START_TRIES_MAX:
            self.mark_failed(error)
            return False
        self.phase, self.error = Phase.BACKING_OFF, redacted(error)
        self.wait_ends_at = now + START_RETRY_S * 4.0 ** (self.failed_starts - 1)
        return True

    def mark_failed(self, error: str) -> None:
        """Make no more attempts for this epoch."""
        self.phase, self.error = Phase.FAILED, redacted(error)


class ReleasedEpochs:
    """The epochs of the shards that this executor released, or stopped after losing its lease."""

    def __init__(self) -> None:
        self._released: dict[str, int] = {}  # highest released epoch per shard
        self._last_held: dict[str, int] = {}  # epochs held when the lease was lost

    def release(self, key: str, epoch: int) -> None:
        """Forbid starting this epoch or a lower one."""
        self._released[key] = max(epoch, self._released.pop(key, -1))
        if len(self._released) > RELEASED_MAX:
            del self._released[next(iter(self._released))]
        self._last_held.pop(key, None)

    def may_start(self, key: str, epoch: int) -> bool:
        """Whether the epoch is above every released epoch of the shard."""
        return epoch > self._released.get(key, -1)

    def record_lease_loss(self, shards: Iterable[LocalShard]) -> None:
        """Remember which of these shards were held when the lease was lost."""
        self._last_held |= {shard.key: shard.epoch for shard in shards if shard.is_held}

    def clear_last_held(self) -> None:
        """Forget the shards of a lost lease, once new assignments have arrived."""
        self._last_held.clear()

    def last_held(self, held: Callable[[], Container[str]]) -> dict[str, int]:
        """Return the epochs that were lost with the lease, except for the keys that are held."""
        held_keys = held() if self._last_held else ()
        return {key: epoch for key, epoch in self._last_held.items() if key not in held_keys}
