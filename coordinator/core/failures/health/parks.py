"""Schedules the retries of the shards that the leader has parked.

A change of the executors ends the wait of a shard that is parked for failures, as does the recovery
of a shard that broke at about the same time. A new leader starts again from the shortest wait.
"""

from dataclasses import dataclass
from math import inf
from typing import Final
from zlib import crc32

from coordinator.core.failures.health.retries import RETRY_MAX_S
from coordinator.core.model.shard import Shard, StrikeKind

WAIT_RATIO: Final = 1 / 20
WAIT_MIN_S: Final = RETRY_MAX_S
WAIT_MAX_S: Final = 300.0
"""A failing shard waits for this part of the time for which it has failed, within these limits. A
park thus prolongs a fault by little, and a dead shard is retried about 350 times on day one."""

SPREAD_RATIO: Final = 0.1
"""Waits are shortened by up to this, so that shards that broke together are retried apart."""

CRASH_WAIT_FIRST_S: Final = 600.0
CRASH_WAIT_MAX_S: Final = 19_200.0
"""After crashes the wait doubles, because each retry may crash another executor."""

DEPLOY_RETRY_EVERY_S: Final = 10.0
"""Executors that keep joining and leaving cause retries at most this often."""

COMMAND_TIMEOUT_S: Final = 60.0
"""After this time, a proposed command has been committed or lost."""

MEMORY_S: Final = 3_600.0


def is_parked_for_crashes(shard: Shard) -> bool:
    """Whether crashes, and not failed starts or tasks, caused this shard's automatic park."""
    return shard.strikes[-1].kind is StrikeKind.CRASH


@dataclass(slots=True)
class Park:
    """A shard's last automatic park. It outlasts the retry, so that a relapse is recognized."""

    epoch: int
    is_for_crashes: bool
    fleet_id: int
    """Identifies the executors' processes at the time of the park."""
    until: float
    crash_wait_s: float = 0.0
    """The length of its last park for crashes."""
    retried_at: float | None = None
    held_until: float = -inf
    """The shard is not unparked before this, because another command for it may be in the log."""


class Parks(dict[str, Park]):
    """The automatic parks of one namespace, by key. A new leader starts from the first waits."""

    next_review_at = -inf
    _next_deploy_retry_at = -inf

    def begin(self, shard: Shard, fleet_id: int, failing_since: float, parked_at: float) -> None:
        """Schedule the retry of a shard that was just parked."""
        park = Park(shard.epoch, is_parked_for_crashes(shard), fleet_id, parked_at)
        if (before := self.get(shard.key)) is not None:
            park.crash_wait_s, park.held_until = before.crash_wait_s, before.held_until
        if park.is_for_crashes:
            park.crash_wait_s = min(2.0 * park.crash_wait_s or CRASH_WAIT_FIRST_S, CRASH_WAIT_MAX_S)
            park.until += park.crash_wait_s
        else:
            wait_s = min(max(WAIT_RATIO * (parked_at - failing_since), WAIT_MIN_S), WAIT_MAX_S)
            fraction = crc32(f"{shard.key}{shard.epoch}".encode()) / 2**32
            park.until += wait_s * (1.0 - SPREAD_RATIO * fraction)
        self[shard.key] = park

    def take_if_due(self, key: str, now: float) -> bool:
        """Whether to unpark the shard now. If so, it is due again only if that command is lost."""
        park = self[key]
        if now < max(park.until, park.held_until):
            return False
        park.retried_at, park.until = now, now + COMMAND_TIMEOUT_S
        return True

    def awaiting_repair(self) -> dict[str, Park]:
        """The parks for failures whose retry has not begun. An early retry harms no other shard."""
        return {
            key: park
            for key, park in self.items()
            if not park.is_for_crashes and park.retried_at is None
        }

    def follow_fleet(self, fleet_id: int, now: float) -> None:
        """Retry failing shards when a process joins or leaves, because that may deploy a fix."""
        if now < self._next_deploy_retry_at:
            return
        for park in self.awaiting_repair().values():
            if park.fleet_id != fleet_id:
                park.fleet_id, park.until = fleet_id, min(park.until, now)
                self._next_deploy_retry_at = now + DEPLOY_RETRY_EVERY_S

    def forgive(self, key: str, now: float) -> None:
        """Make the shard's retry due, and its next park a first one."""
        if key in self:
            self[key].until, self[key].crash_wait_s = now, 0.0

    def retry_at(self, key: str) -> float | None:
        """When a parked shard is retried, if that is scheduled."""
        return max(self[key].until, self[key].held_until) if key in self else None

    def postpone(self, key: str, now: float) -> None:
        """Propose no retry while another command for this shard may be in the log."""
        if key in self:
            self[key].held_until = now + COMMAND_TIMEOUT_S

    def retried_after_crashes(self, since: float) -> list[str]:
        """The shards whose park for crashes has ended after this time."""
        retries = ((key, park.retried_at) for key, park in self.items() if park.is_for_crashes)
        return [key for key, at in retries if at is not None and at > since]

    def forget_old(self, now: float) -> None:
        """Drop the parks that ended long ago."""
        for key in [key for key, park in self.items() if park.until < now - MEMORY_S]:
            del self[key]
