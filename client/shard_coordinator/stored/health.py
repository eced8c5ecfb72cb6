"""Finds out whether this process can use its store at all. Trouble with one key does not count.

A `SqlStore` has a *probe*: a call that changes nothing, and fails unless the table can be written.
A user's own functions have none, so their health is inferred from the calls for several keys.

A worker without writes probes every 3 s. A plain executor reports only a `SqlStore` that more than
half of its shards with a store have open. Any other may be one tenant's database, so its failure
moves nothing.
"""

import abc
import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator.stored.backends import start_task

_PROBE_S: Final = 3.0  # without a successful write for so long, a watched store is probed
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


class HealthTracker(abc.ABC):
    """Learns the outcome of each load and write. A timeout is a failure."""

    has_probe: bool

    def __init__(self) -> None:
        self._now: Final = asyncio.get_running_loop().time
        self._worked_at: float | None = None
        self._failing_since: float | None = None
        self._error = ""

    def health(self) -> StoreHealth:
        """Return what is known now."""
        now = self._now()
        worked_s = None if self._worked_at is None else now - self._worked_at
        if self._failing_since is None and worked_s is not None:
            return StoreHealth(True, 0.0, worked_s, "", self.has_probe)
        if self._failing_since is None or not self._is_conclusive():
            return StoreHealth(None, 0.0, worked_s, "", self.has_probe)
        return StoreHealth(False, now - self._failing_since, worked_s, self._error, self.has_probe)

    @property
    def refuses_loads(self) -> bool:
        """Whether loads should fail at once."""
        return False

    @abc.abstractmethod
    def record_load(self) -> None:
        """Record a successful load."""

    def record_write(self) -> None:
        """Record a successful write."""
        self._mark_working()

    @abc.abstractmethod
    def record_failure(self, key: str, error: Exception, *, is_load: bool = False) -> None:
        """Record a failed write or load."""

    def tick(self, *, is_watched: bool) -> None:  # noqa: B027 - only a probe needs it
        """Do the background work that is due."""

    def close(self) -> None:  # noqa: B027 - likewise
        """End the background work."""

    def _is_conclusive(self) -> bool:
        """Whether the recorded failures show that the whole store fails."""
        return True

    def _mark_working(self) -> None:
        self._worked_at = self._now()
        self._failing_since = None

    def _mark_failing(self, since: float, error: Exception) -> None:
        self._error = error_text(error)
        if self._failing_since is None:
            self._failing_since = since


class InferredHealth(HealthTracker):
    """The store fails if several keys have recently failed, with no success between them."""

    has_probe = False

    def __init__(self) -> None:
        super().__init__()
        self._failed_keys: Final[set[str]] = set()
        self._failed_at = -math.inf

    def record_load(self) -> None:
        """Take the load as proof that the store works."""
        self._mark_working()

    def record_failure(self, key: str, error: Exception, *, is_load: bool = False) -> None:  # noqa: ARG002 - both count
        """Add the key to the series of failures, or begin a new series."""
        if self._failing_since is None or not self._has_failed_recently():
            self._failing_since = None
            self._failed_keys.clear()
        if len(self._failed_keys) < _KEYS_MIN:
            self._failed_keys.add(key)
        self._failed_at = self._now()
        self._mark_failing(self._failed_at, error)

    def _has_failed_recently(self) -> bool:
        return self._now() - self._failed_at < _FORGET_S

    def _is_conclusive(self) -> bool:
        return len(self._failed_keys) >= _KEYS_MIN and self._has_failed_recently()


class ProbedHealth(HealthTracker):
    """The store fails if its probe does. Another failure only makes the probe run sooner."""

    has_probe = True

    def __init__(self, probe: Callable[[], Awaitable[object]]) -> None:
        super().__init__()
        self._probe: Final = probe
        self._probing: asyncio.Task[None] | None = None
        self._probe_at = -math.inf
        self._is_suspect = False  # a call or the probe has failed since the store last worked
        self._has_load_failed = False

    @property
    def refuses_loads(self) -> bool:
        """Whether loads should fail at once. The probe finds out when they work again."""
        return self._failing_since is not None and self._has_load_failed

    def record_load(self) -> None:
        """Allow loads. The store may still be unable to write."""
        self._has_load_failed = False

    def record_failure(self, key: str, error: Exception, *, is_load: bool = False) -> None:  # noqa: ARG002 - the probe decides
        """Probe soon."""
        self._is_suspect = True
        if is_load:
            self._has_load_failed = True
        self._probe_at = min(self._probe_at, self._now() + _PROBE_AGAIN_S)

    def tick(self, *, is_watched: bool) -> None:
        """Start the probe if it is due. A store that nobody watches gets one only after errors."""
        if self._probing is not None and not self._probing.done():
            return
        if (is_watched or self._is_suspect) and self._now() >= self._probe_at:
            self._probing = start_task(self._run_probe)

    def close(self) -> None:
        """Cancel the probe."""
        if self._probing is not None:
            self._probing.cancel()

    async def _run_probe(self) -> None:
        began_at = self._now()
        try:
            await self._probe()
        except Exception as error:  # noqa: BLE001 - each driver has its own classes
            has_worked_meanwhile = self._worked_at is not None and self._worked_at > began_at
            if not has_worked_meanwhile:
                self._mark_failing(began_at, error)
            self._is_suspect = True
            self._probe_at = self._now() + _PROBE_AGAIN_S
        else:
            self._mark_working()

    def _mark_working(self) -> None:
        super()._mark_working()
        self._is_suspect = self._has_load_failed = False
        self._probe_at = self._now() + _PROBE_S
