"""Remembers the namespaces that executors and routers requested but that did not exist.

After a cluster has lost its state, these requests are the only evidence of what it held.
"""

from typing import Final

REMEMBER_S: Final = 60.0
NAMES_MAX: Final = 100


class MissingNamespaces:
    """The most recently requested names."""

    def __init__(self) -> None:
        self._requested_at: dict[str, float] = {}

    def record(self, name: str, now: float) -> None:
        """Record a request, dropping the oldest name if there are too many."""
        self._requested_at.pop(name, None)
        self._requested_at[name] = now
        if len(self._requested_at) > NAMES_MAX:
            del self._requested_at[next(iter(self._requested_at))]

    def recent(self, now: float) -> list[str]:
        """Return the sorted names requested in the last `REMEMBER_S`."""
        return sorted(name for name, at in self._requested_at.items() if now - at < REMEMBER_S)
