"""Notices versions that keep changing, as when a task saves the row that has its version."""

import logging
from collections.abc import Iterable
from typing import Final

from shard_coordinator.executor.key_lists.problems import name_keys

_log: Final = logging.getLogger("shard_coordinator.keys")

CHANGES_MIN: Final = 5
WINDOW_S: Final = 600.0


class VersionChanges:
    """The recent restarts for a new version. They are only reported, as each may be a real edit."""

    def __init__(self, read_interval_s: float) -> None:
        self._window_s: Final = max(WINDOW_S, 2 * CHANGES_MIN * read_interval_s)
        self._times: dict[str, list[float]] = {}
        self.notice = ""

    def record_read(self, restarted: Iterable[str], now: float) -> None:
        """Count the restarts that one read has caused."""
        for key in restarted:
            self._times[key] = [*self._times.get(key, ()), now][-CHANGES_MIN:]
        oldest = now - self._window_s
        self._times = {key: times for key, times in self._times.items() if times[-1] > oldest}
        keys = [
            key
            for key, times in self._times.items()
            if len(times) == CHANGES_MIN and times[0] > oldest
        ]
        was_reported, self.notice = bool(self.notice), ""
        if keys:
            self.notice = (
                f"{name_keys(keys)} restarting because the version keeps changing;"
                " use a column that only settings change"
            )
        if keys and not was_reported:
            _log.warning("key_version_keeps_changing hint=%s", self.notice)
