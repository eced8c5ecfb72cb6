"""Runs expensive queries (plan previews, what-if, balance status) without blocking the event loop.

Input is collected in slices on the loop. Planning then runs on that copy in a thread, one
calculation at a time.
"""

import asyncio
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from coordinator.core.balancing.decisions.decide import decide
from coordinator.core.balancing.decisions.passes import SLICE_WORK
from coordinator.core.balancing.decisions.planner_input import PlannerInput, build_planner_input
from coordinator.core.planner import Incremental
from coordinator.core.queries.status import BalanceStatus, gather_balance_status
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from coordinator.runtime.clock import Clock
from shard_coordinator._support.tasks import shielded

WORK_MAX: Final = 1_000_000
"""Limit on shards times scenarios per calculation: about 10 s on a busy node."""


BUSY_PAUSE_S: Final = 0.01
BUSY_SLICES: Final = 4
"""After a pause of this length, a request does several slices at once. With one slice in each long
iteration of a busy leader's loop, a read of 100,000 shards would time out."""

_NAMESPACE_WORK: Final = 100
_RECORD_WORK: Final = 25

SWITCH_INTERVAL_S: Final = 0.0002
"""Thread switch interval during a calculation, instead of Python's 5 ms. The loop waits for the GIL
after every socket poll. With 100,000 shards on a machine overloaded five times, this cut p99 loop
lag from 200 to 27 ms and slowed the calculation by 10 %."""

CACHE_TTL_S: Final = 2.0
"""How long a balance status is cached: about one heartbeat interval, in which the balance barely
changes."""

UNCACHED_SHARDS_MAX: Final = 5_000
"""Up to this size, the balance status is cheap enough to compute for every request."""


class BusyError(Exception):
    """Another calculation is running on this node."""


@dataclass(frozen=True, slots=True)
class _CachedStatus:
    """A finished or running computation of a namespace's balance status."""

    version: tuple[int, int]
    """Identity of the soft state, and the namespace's revision."""
    at: float
    shards: int
    result: asyncio.Future[BalanceStatus]

    def is_fresh(self, version: tuple[int, int], now: float) -> bool:
        """Whether the result may be reused."""
        return (
            self.shards > UNCACHED_SHARDS_MAX
            and self.version == version
            and now - self.at < CACHE_TTL_S
        )


class PlanWorker:
    """Runs and caches the planner queries of one node."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._running: asyncio.Future[Any] | None = None
        self._cache: dict[str, _CachedStatus] = {}

    async def planner_input(self, namespace: NamespaceState, soft: SoftState) -> PlannerInput:
        """Collect the input that a balancing pass would use now."""
        return await run_cooperatively(
            build_planner_input(namespace, soft, self._clock.monotonic())
        )

    async def balance_status(
        self, namespace: NamespaceState, soft: SoftState, at_ms: int
    ) -> BalanceStatus:
        """Return the balance status. Concurrent callers share one computation.

        Results for large namespaces are cached briefly while the revision stays the same: computing
        one can take a second, and every open dashboard requests it.
        """
        now = self._clock.monotonic()
        cached = self._cache.get(namespace.info.name)
        version = (id(soft), namespace.revision)
        if cached is None or (cached.result.done() and not cached.is_fresh(version, now)):
            result = asyncio.ensure_future(
                run_cooperatively(gather_balance_status(namespace, soft, now, at_ms))
            )
            self._cache = {
                name: entry for name, entry in self._cache.items() if not entry.result.done()
            }
            cached = _CachedStatus(version, now, len(namespace.shards), result)
            self._cache[namespace.info.name] = cached
        status = await shielded(cached.result)
        # Decide again, so that an operator action made in the meantime shows.
        choice = decide(namespace, soft, now, at_ms, status.facts)
        return replace(status, skipped=choice.why_not(soft.balancer.mode))

    async def run_in_thread[T](self, work: Callable[[], T]) -> T:
        """Run `work`, which must not touch live state. Raises BusyError if a thread is running.

        Cancelling the caller does not stop the thread, and the worker stays busy until it ends.
        """
        if self._running is not None and not self._running.done():
            raise BusyError
        running = asyncio.get_running_loop().run_in_executor(None, _run_with_fast_switching, work)
        self._running = running
        return await shielded(running)


def _run_with_fast_switching[T](work: Callable[[], T]) -> T:
    """Run `work` with a short thread switch interval."""
    previous_s = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    try:
        return work()
    finally:
        sys.setswitchinterval(previous_s)


def work_to_read(namespace: NamespaceState) -> int:
    """Estimate the work of one summary of a namespace, for `run_cooperatively`.

    Small namespaces must share a slice. On a busy leader, each pause takes tens of milliseconds, so
    a request that paused after every namespace would time out.
    """
    records = len(namespace.executors) + len(namespace.drains) + len(namespace.cordons)
    return _NAMESPACE_WORK + _RECORD_WORK * records + len(namespace.shards)


async def run_cooperatively[T](steps: Incremental[T]) -> T:
    """Run an incremental computation, yielding to the event loop between slices."""
    loop, done, limit = asyncio.get_running_loop(), 0, SLICE_WORK
    while True:
        try:
            done += next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        if done >= limit:
            done, paused_at = 0, loop.time()
            await asyncio.sleep(0)
            is_busy = loop.time() - paused_at >= BUSY_PAUSE_S
            limit = BUSY_SLICES * SLICE_WORK if is_busy else SLICE_WORK
