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


class Phase(enum.Enum):
    """The lifecycle phase of a local shard."""

    PREPARING = enum.auto()
    PREPARED = enum.auto()
    STARTING = enum.auto()
    RUNNING = enum.auto()
    STOPPING = enum.auto()
    BACKING_OFF = enum.auto()  # waiting to retry a failed start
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
    is_orphan: bool = False  # its incarnation has been closed
    is_revoked: bool = False  # lost ownership while starting, or while its stop was queued
    is_given_up: bool = False  # its task keeps failing, so its stop ends in FAILED
    must_restart: bool = False  # its settings have changed since its start began
    was_prepared: bool = False
    was_started: bool = False
    attempts: int = 0
    # BACKING_OFF: time of the next attempt. PREPARED and STOPPING: when to stop waiting.
    retry_at: float = 0.0
    was_withheld: bool = False  # its release was overdue, so heartbeats no longer renew it
    lost_lease: bool = False  # stays true if the lease is regained
    blocked_epoch: int = 0  # STOPPING: the assigned epoch that this stop delays
    error: str = ""
    fence_epoch: int = 0  # of `error`

    @property
    def is_running(self) -> bool:
        """Whether the shard started successfully and has not finished stopping."""
        return self.was_started and self.phase in _AFTER_START

    def blocks(self, epoch: int) -> bool:
        """Whether this shard's unfinished stop delays an assignment of `epoch`.

        This applies only once its ownership has ended. The stop then delays a newer epoch, or the
        same one if the lease was lost and regained.
        """
        has_ended = self.is_orphan or self.was_withheld or self.lost_lease
        is_due = epoch >= self.epoch if self.lost_lease else epoch > self.epoch
        return self.phase is Phase.STOPPING and has_ended and is_due

    def has_hung(self, epoch: int, now: float, timeout_s: float) -> bool:
        """Whether the stop has delayed `epoch` for `timeout_s`. The first call starts the timer."""
        if self.blocked_epoch != epoch:
            self.blocked_epoch, self.retry_at = epoch, now + timeout_s
        return now >= self.retry_at

    @property
    def is_held(self) -> bool:
        """Whether heartbeats report the shard: from the start callback to the end of the stop.

        Revoked starts and orphans are excluded, because another executor may own them.
        """
        if self.is_orphan:
            return False
        return self.is_running or (self.phase is Phase.STARTING and not self.is_revoked)

    def fail(self, error: str, now: float) -> bool:
        """Record a failed start and return whether it will be retried."""
        self.was_prepared = False  # a failed start also cleans up after `on_prepare`
        self.attempts += 1
        self.give_up(error)
        if self.attempts < START_TRIES_MAX:
            self.phase = Phase.BACKING_OFF
            self.retry_at = now + START_RETRY_S * 4.0 ** (self.attempts - 1)
        return self.phase is Phase.BACKING_OFF

    def give_up(self, error: str) -> None:
        """Mark this epoch as permanently failed."""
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
