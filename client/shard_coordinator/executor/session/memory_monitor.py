"""The background task of `memory_limit`: it reports the shards' sizes, and ends idle shards."""

import asyncio
import logging
import os
from collections.abc import Callable
from typing import Final

from shard_coordinator.executor.loads.memory_limit import ceiling_for, process_bytes
from shard_coordinator.executor.loads.memory_shares import MemoryShare, ReportedSizes
from shard_coordinator.executor.session.heartbeats import HeartbeatSender
from shard_coordinator.executor.session.retirement import RetirementReporter
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.ownership.shard import HandleState

_log: Final = logging.getLogger("shard_coordinator.executor")

_INTERVAL_S: Final = 0.25  # a crawl can load hundreds of MB in a second
_URGENT_RATIO: Final = 0.1  # sizes for this part of the ceiling do not wait for a heartbeat
_SET_MEMORY_IGNORED: Final = (
    "`Shard.set_memory` is ignored, because `memory_limit` measures the sizes; remove one of them"
)

# An executor that replaces an evicted one finds the process grown, and its freed memory kept.
_earlier: Final[dict[tuple[int, str, int], tuple[int, MemoryShare]]] = {}


def create_monitor(
    limit: int,
    namespace: str,
    runner: ShardRunner,
    clock: Callable[[], float],
    *,
    is_simulated: bool,
) -> MemoryMonitor | None:
    """Measure the process without shards. Return None if the system cannot do that."""
    if (base := process_bytes()) is None:
        _log.warning("memory_limit_ignored hint=%s", "measuring memory needs Linux's /proc")
        return None
    earlier = {} if is_simulated else _earlier
    process = os.getpid(), namespace, limit
    if process not in earlier:
        earlier[process] = base, MemoryShare(ceiling_for(limit, base))
    base, share = earlier[process]
    _log.info(
        "memory_ceiling namespace=%s ceiling=%dMi limit=%dMi used_at_start=%dMi",
        namespace,
        *(round(size / 2**20) for size in (share.ceiling, limit, base)),
    )
    return MemoryMonitor(base, share, runner, clock)


class MemoryMonitor:
    """Measures the process for one executor. A measurement visits only the shards that change."""

    def __init__(
        self, base: int, share: MemoryShare, runner: ShardRunner, clock: Callable[[], float]
    ) -> None:
        self.ceiling: Final = share.ceiling
        self.warning = ""
        """A mix of units, for operators."""
        self._base: Final = base
        self._share: Final = share
        self._sizes: Final = ReportedSizes(share.ceiling)
        self._runner: Final = runner
        self._clock: Final = clock
        self._states: Final[dict[str, HandleState]] = {}
        self._starting: set[str] = set()

    def add(self, state: HandleState) -> None:
        """Take over the size of a new shard."""
        self._states[state.key] = state
        self._starting.add(state.key)
        self._sizes.add(state.key, self._clock())
        state.refuse_memory = self._refuse_set_memory

    def remove(self, key: str) -> None:
        """Forget a shard."""
        del self._states[key]
        self._starting.discard(key)
        self._sizes.remove(key)

    async def run(self, heartbeats: HeartbeatSender, retirements: RetirementReporter) -> None:
        """Follow the process's memory until cancelled."""
        while True:
            await asyncio.sleep(_INTERVAL_S)
            if (total := process_bytes()) is None:
                continue
            used, held = max(0, total - self._base), len(self._states)
            self._starting = {key for key in self._starting if not self._states[key].is_started}
            self._share.update(used, held=held, started=held - len(self._starting))
            if self._resize(used) > _URGENT_RATIO * self.ceiling:
                heartbeats.send_now()
            if (keep := self._share.shards_to_keep(held)) < held:
                retirements.make_room(keep)

    def _resize(self, used: int) -> int:
        """Give the shards the sizes that are due. Return the sum of the changes."""
        keys = self._sizes.update(self._clock(), used, self._share.bytes, self._starting)
        size, change = self._sizes.size, 0
        for state in map(self._states.__getitem__, keys):
            change += abs(size - (state.memory or 0))
            state.memory = size
        if keys:
            self._runner.held.note_figure()
        return change

    def _refuse_set_memory(self) -> None:
        if not self.warning:
            self.warning = _SET_MEMORY_IGNORED
            _log.warning("set_memory_ignored hint=%s", _SET_MEMORY_IGNORED)
