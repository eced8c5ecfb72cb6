"""Calls a function ten times a second, to measure how late the event loop runs it."""

import asyncio
import math
from collections.abc import Callable
from typing import Final

TICK_S: Final = 0.1
"""Well below the election timeout."""
_EARLY_S: Final = 0.002
"""A timer can fire slightly early, which must not repeat its tick."""


class Ticker:
    """Passes each tick's lag in seconds to `on_tick`, from its creation until `cancel`.

    Ticks fall on multiples of `TICK_S`, so that all tickers of a loop share one wake-up.
    """

    def __init__(self, on_tick: Callable[[float], None]) -> None:
        self._on_tick: Final = on_tick
        self._loop: Final = asyncio.get_running_loop()
        self._schedule()

    def cancel(self) -> None:
        """Stop ticking."""
        self._handle.cancel()

    def _schedule(self) -> None:
        due_s = math.ceil((self._loop.time() + _EARLY_S) / TICK_S) * TICK_S
        self._handle = self._loop.call_at(due_s, self._tick, due_s)

    def _tick(self, due_s: float) -> None:
        lag_s = max(0.0, self._loop.time() - due_s)
        self._schedule()
        self._on_tick(lag_s)
