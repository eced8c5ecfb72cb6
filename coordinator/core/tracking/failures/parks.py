"""Schedules the retries of automatically parked shards. An operator's park is never retried."""

from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.model.shard import Shard, StrikeKind
from coordinator.core.state.namespace import NamespaceState

FIRST_DELAY_S: Final = {StrikeKind.FAILED_START: 60.0, StrikeKind.CRASH: 600.0}
"""Delay before the first retry. It is longer after crashes, since a retry may cause another."""

DELAY_FACTOR_MAX: Final = 32
"""The longest delay, as a multiple of the first. The delay doubles with each park, up to 32 min for
failed starts and 320 min for crashes."""

TRIAL_S: Final = 120.0
"""For this long after a retry, one more failure of the same kind parks the shard again."""

MEMORY_S: Final = 3600.0
"""A shard that stays unparked this long starts again from the first delay."""


@dataclass(slots=True)
class _Park:
    """Why one shard was parked, and when it is retried."""

    kind: StrikeKind
    epoch: int
    factor: int
    retry_at: float
    retried_at: float = -inf


class ParkRetries:
    """The retry schedule of one namespace. A new leader uses the first delay again."""

    def __init__(self) -> None:
        self._parks: dict[str, _Park] = {}

    def take_due(self, namespace: NamespaceState, now: float) -> list[str]:
        """Schedule new parks, and return the keys to unpark now."""
        parked = namespace.strikes.auto_parked
        for key, old in list(self._parks.items()):
            if key not in parked and now - old.retried_at > MEMORY_S:
                del self._parks[key]
        due: list[str] = []
        for key in parked:
            shard, park = namespace.shards[key], self._parks.get(key)
            if park is None or park.epoch != shard.epoch:
                factor = 1 if park is None else min(2 * park.factor, DELAY_FACTOR_MAX)
                self.schedule(shard, factor, now)
            elif now >= park.retry_at:
                park.retried_at = now
                self.postpone(key, now)  # in case the command is lost
                due.append(key)
        return due

    def schedule(self, shard: Shard, factor: int, parked_at: float) -> None:
        """Retry a parked shard after `factor` times the first delay."""
        kind = shard.strikes[-1].kind
        retry_at = parked_at + factor * FIRST_DELAY_S[kind]
        self._parks[shard.key] = _Park(kind, shard.epoch, factor, retry_at)

    def postpone(self, key: str, now: float) -> None:
        """Propose no retry while another command for this shard may be in the log."""
        if (park := self._parks.get(key)) is not None:
            park.retry_at = max(park.retry_at, now + min(FIRST_DELAY_S.values()))

    def retry_at(self, key: str) -> float | None:
        """When a parked shard is retried, if that is scheduled."""
        park = self._parks.get(key)
        return None if park is None else park.retry_at

    def on_trial(self, kind: StrikeKind, now: float) -> list[str]:
        """The keys of the shards that were just retried after a park of this kind."""
        parks = self._parks.items()
        return [key for key, park in parks if park.kind is kind and now - park.retried_at < TRIAL_S]

    def relapsed(self, namespace: NamespaceState, now: float) -> list[Shard]:
        """The unassigned shards that failed their trial."""
        return [
            namespace.shards[key]
            for kind in StrikeKind
            for key in self.on_trial(kind, now)
            if key in namespace.placeable
            and any(strike.kind is kind for strike in namespace.shards[key].strikes)
        ]
