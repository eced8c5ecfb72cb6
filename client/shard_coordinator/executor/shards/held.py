"""Lists the held shards and their loads for heartbeats.

Visiting every shard would be most of an idle executor's work. The list is therefore kept, and a
report visits only the shards that have changed, or whose load is measured or has a new estimate.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from shard_coordinator.executor.shards.local_shard import LocalShard, Phase
from shard_coordinator.executor.shards.reconciler import Reconciler
from shard_coordinator.executor.shards.shard_run import ShardRun
from shard_coordinator.protocol import HeldShard
from shard_coordinator.shard import LoadMeter


class HeldShards:
    """One executor's list. `starting`, `memory` and `estimated_load` belong to the last report."""

    def __init__(self, reconciler: Reconciler, runs: Mapping[str, ShardRun]) -> None:
        self.version = 0
        self.starting: Final[dict[str, None]] = {}
        self.memory: dict[str, int] = {}
        self.estimated_load = 0.0  # what scheduled jobs have added to the measured loads
        self.has_measured_loads = False  # in any report so far
        self._reconciler: Final = reconciler
        self._runs: Final = runs
        self._has_figures = True
        self._epochs: dict[str, int] = {}
        self._entries: dict[str, HeldShard] = {}
        self._meters: dict[str, LoadMeter] = {}  # those that the next report reads
        self._estimates: dict[str, float] = {}

    def outdate(self) -> None:
        """Note a change of the shards or their epochs."""
        self.version += 1

    def note_figure(self) -> None:
        """Note a load or an amount of memory from user code. Thread-safe."""
        self._has_figures = True
        self.version += 1

    def note_run(self, run: ShardRun) -> None:
        """Have the next report read a run that is new, or whose jobs have a new estimate."""
        if run.key in self._epochs:
            self._meters[run.key] = run.state.meter

    def _refresh(self) -> None:
        changes = self._reconciler.take_changes()
        for key, shard in changes.items():
            self._update(key, shard)
        keys: Iterable[str] = filter(self._runs.__contains__, changes)
        if self._has_figures:
            self._has_figures = False  # first, so that no thread's figure is missed
            keys, self.memory = self._runs, {}
        for key in keys:
            run = self._runs[key]
            self.note_run(run)
            if run.state.memory is not None:
                self.memory[key] = run.state.memory

    def _update(self, key: str, shard: LocalShard | None) -> None:
        for table in (self.starting, self.memory, self._meters, self._estimates):
            table.pop(key, None)
        if shard is None or not shard.is_held:
            self._epochs.pop(key, None)
            self._entries.pop(key, None)
            return
        self._epochs[key], self._entries[key] = shard.epoch, HeldShard(shard.epoch)
        if shard.phase is Phase.STARTING:
            self.starting[key] = None

    def report_given(self, loads: Mapping[str, float]) -> dict[str, HeldShard]:
        """Return the shards with these loads, in place of their meters'."""
        self._refresh()
        return {
            key: HeldShard(epoch, loads[key]) if key in loads else HeldShard(epoch)
            for key, epoch in self._epochs.items()
        }

    def report(
        self, now: float, window_min_s: float, recorded: Mapping[str, float] | None
    ) -> dict[str, HeldShard]:
        """Return the shards. A recorder's amounts are added first, with zero for missing keys."""
        self._refresh()
        in_use = {}
        for key, meter in self._meters.items():
            if recorded is not None:
                meter.add(recorded.get(key, 0.0))
            load = measured = meter.report(now, window_min_s)
            if meter.job_load is not None:
                load = meter.with_jobs(measured)
                self._estimates[key] = (load or 0.0) - (measured or 0.0)
            epoch = self._epochs[key]
            self._entries[key] = HeldShard(epoch) if load is None else HeldShard(epoch, load)
            if meter.is_used:
                in_use[key] = meter
        self._meters, self.estimated_load = in_use, sum(self._estimates.values())
        self.has_measured_loads |= bool(in_use)
        return self._entries.copy()

    def acknowledge(self) -> None:
        """Mark the last reported loads as delivered."""
        for meter in self._meters.values():
            meter.acknowledge()
