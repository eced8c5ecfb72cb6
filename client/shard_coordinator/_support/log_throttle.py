"""Keeps a problem that affects every request from filling the log."""

import math
from collections.abc import Hashable
from typing import Final


class LogThrottle:
    """Allows one log line of each kind per interval."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s: Final = interval_s
        self._logged_at: Final[dict[Hashable, float]] = {}

    def allows(self, now: float, kind: Hashable = None) -> bool:
        """Return whether to log now. Kinds are never forgotten, so there must be few of them."""
        if now - self._logged_at.get(kind, -math.inf) < self._interval_s:
            return False
        self._logged_at[kind] = now
        return True
