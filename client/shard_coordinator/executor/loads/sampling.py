"""Calls the user's `loads` callback in its own task, so that it cannot delay a heartbeat."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from shard_coordinator._support.parsing.keys import optional_key_text
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.callbacks import run_callback
from shard_coordinator.ownership.shard import LOAD_MAX

LoadsCallback = Callable[[], Awaitable[Mapping[Any, float]] | Mapping[Any, float]]

_log: Final = logging.getLogger("shard_coordinator.sampler")


class LoadSampler:
    """Averages the `loads` callback's results, one per heartbeat, until a report delivers them."""

    def __init__(self, loads: LoadsCallback | None) -> None:
        self.has_callback: Final = loads is not None
        self._loads: Final = loads
        self._newest: Mapping[str, float] = {}
        self._sums: dict[str, tuple[float, int]] = {}  # total and count since the last report

    def take(self) -> Mapping[str, float] | None:
        """Return the means of the shards in a new sample. None if there is no `loads` callback."""
        if self._loads is None:
            return None
        newest, self._newest = self._newest, {}
        before, self._sums = self._sums, {}
        for key, load in newest.items():
            total, count = before.get(key, (0.0, 0))
            self._sums[key] = (total + load, count + 1)
        return {key: total / count for key, (total, count) in self._sums.items()}

    def acknowledge(self) -> None:
        """Start new means, because a report was delivered."""
        self._sums = {}

    async def run(
        self, interval_s: Callable[[], float], observe_lease: Callable[[], object]
    ) -> None:
        """Sample twice per heartbeat interval, so that every heartbeat has new data."""
        while self._loads is not None:
            observe_lease()  # report a lost lease before calling user code
            try:
                loads = await run_callback(self._loads)
                self._newest = {
                    optional_key_text(k): float(v) for k, v in loads.items() if 0.0 <= v <= LOAD_MAX
                }
            except Exception, asyncio.CancelledError:  # an error loses only this sample
                if is_cancelling():
                    raise
                _log.exception("loads_failed")
            await asyncio.sleep(interval_s() / 2)
