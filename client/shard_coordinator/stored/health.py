"""Finds out whether this process can use its store at all. Trouble with one key does not count."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from shard_coordinator._support.user_code.callbacks import error_text
from shard_coordinator.stored.backends import start_task

_PROBE_S: Final = 3.0  # without a successful write for so long, the store is probed
_PROBE_AGAIN_S: Final = 1.0  # after a failure
_KEYS_MIN: Final = 3  # without a probe, so many keys must fail with no success between them
_FORGET_S: Final = 30.0  # without a probe, a failure says nothing after so long


class StoreHealth(NamedTuple):
    """Whether a process can use its store."""

    works: bool | None  # None if that is not known
    failing_s: float  # 0 unless `works` is False
    worked_s: float | None  # since the last success; None if there was none
    error: str
    has_probe: bool


class HealthTracker:
    """With a probe, only the probe can declare the store failing."""

    def __init__(self, probe: Callable[[], Awaitable[object]] | None) -> None:
        self._probe: Final = probe
        self._loop: Final = asyncio.get_running_loop()
        self._probing: asyncio.Task[None] | None = None
        self._probe_at = -math.inf
        self._worked_at: float | None = None
        self._failed_keys: Final[set[str]] = set()
        self._failing_since: float | None = None
        self._failed_at = -math.inf
        self._error = ""
        self._has_load_failed = False

    def health(self) -> StoreHealth:
        """Return what is known now."""
        now, has_probe = self._loop.time(), self._probe is not None
        worked_s = None if self._worked_at is None else now - self._worked_at
        if self._failing_since is None:
            return StoreHealth(None if worked_s is None else True, 0.0, worked_s, "", has_probe)
        if has_probe:
            is_failing = True
        else:
            is_failing = len(self._failed_keys) >= _KEYS_MIN and now - self._failed_at < _FORGET_S
        if not is_failing:
            return StoreHealth(None, 0.0, worked_s, "", has_probe)
        return StoreHealth(False, now - self._failing_since, worked_s, self._error, has_probe)

    @property
    def refuses_loads(self) -> bool:
        """Whether loads should fail at once. The probe finds out when they work again."""
        return self._probe is not None and self._failing_since is not None and self._has_load_failed

    def record_failed_load(self, key: str, error: Exception) -> None:
        """Record a load that failed or timed out."""
        self._has_load_failed = True
        self.record_failure(key, error)

    def record_load(self) -> None:
        """Record a successful load. With a probe, that says nothing about writes."""
        self._has_load_failed = False
        if self._probe is None:
            self.record_write()

    def record_write(self) -> None:
        """Record a successful write."""
        self._worked_at = self._loop.time()
        self._probe_at = self._worked_at + _PROBE_S
        self._failing_since, self._has_load_failed = None, False
        self._failed_keys.clear()

    def record_failure(self, key: str, error: Exception) -> None:
        """Record a call that failed or timed out."""
        now = self._loop.time()
        if self._probe is not None:
            self._probe_at = min(self._probe_at, now + _PROBE_AGAIN_S)
            return
        if now - self._failed_at >= _FORGET_S:
            self._failing_since = None
            self._failed_keys.clear()
        if len(self._failed_keys) < _KEYS_MIN:
            self._failed_keys.add(key)
        self._fail(now, error)

    def _fail(self, began_at: float, error: Exception) -> None:
        self._failed_at, self._error = self._loop.time(), error_text(error)
        if self._failing_since is None:
            self._failing_since = began_at

    def probe_if_due(self) -> None:
        """Call this periodically."""
        probe = self._probe
        if probe is None or self._loop.time() < self._probe_at:
            return
        if self._probing is None or self._probing.done():
            self._probing = start_task(lambda: self._run_probe(probe))

    async def _run_probe(self, probe: Callable[[], Awaitable[object]]) -> None:
        began_at = self._loop.time()
        try:
            await probe()
        except Exception as error:  # noqa: BLE001 - each driver has its own classes
            if self._worked_at is None or self._worked_at <= began_at:
                self._fail(began_at, error)
            self._probe_at = self._loop.time() + _PROBE_AGAIN_S
        else:
            self.record_write()

    def close(self) -> None:
        """Cancel the probe."""
        if self._probing is not None:
            self._probing.cancel()
