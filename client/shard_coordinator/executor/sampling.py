"""Calls the user's `loads` callback in its own task, so that it cannot delay a heartbeat."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from shard_coordinator._support.callbacks import is_cancelling, run_callback
from shard_coordinator._support.keys import optional_key_text
from shard_coordinator.shard import LOAD_MAX

LoadsCallback = Callable[[], Awaitable[Mapping[Any, float]] | Mapping[Any, float]]

_log: Final = logging.getLogger("client.sampler")


class LoadSampler:
    """Keeps the latest result of the `loads` callback for the next heartbeat."""

    def __init__(self, loads: LoadsCallback | None) -> None:
        self._loads: Final = loads
        self._newest: Mapping[str, float] = {}

    def take(self) -> Mapping[str, float] | None:
        """Return and clear the latest sample. Returns None if there is no `loads` callback."""
        if self._loads is None:
            return None
        newest, self._newest = self._newest, {}
        return newest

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
            except (Exception, asyncio.CancelledError):  # an error loses only this sample
                if is_cancelling():
                    raise
                _log.exception("loads_failed")
            await asyncio.sleep(interval_s() / 2)
