"""The one rule that "shedding locks" add to plain locks, in virtual and in real time."""

from collections.abc import Iterable, Mapping
from typing import Final

BEHIND_S: Final = 0.5
TARGET_BUSY_MAX: Final = 0.85


class Shedder:
    """A worker that is behind unlocks its second busiest tenant, and the idlest worker takes it."""

    def __init__(self) -> None:
        self.busy_ratio = 0.0
        self._recent_s: dict[int, float] = {}

    def record(self, tenants: Iterable[int], used_s: Mapping[int, float], window_s: float) -> None:
        """Add the time that the worker's tenants have used. Call this once a second."""
        self.busy_ratio = (self.busy_ratio + sum(used_s.values()) / window_s) / 2
        self._recent_s = {
            tenant: 0.8 * (self._recent_s.get(tenant, 0.0) + used_s.get(tenant, 0.0))
            for tenant in tenants
        }

    def choose(self, behind_s: float, idlest_busy_ratio: float) -> int | None:
        """Return the tenant to unlock, if any."""
        if behind_s <= BEHIND_S or idlest_busy_ratio >= TARGET_BUSY_MAX:
            return None
        others = sorted(self._recent_s, key=self._recent_s.__getitem__)[:-1]
        return others[-1] if others else None
