"""Lists the held shards and their loads for heartbeats.

Visiting every shard would be most of an idle executor's work. The list is therefore kept, and a
report visits only the shards that have changed, or whose load is measured or has a new estimate.

The invariant is that a report equals the one that a visit of every shard would give. Each source of
change must therefore tell the next report what to read again:

    change                            known from                  the next report reads
    a shard's phase or epoch          `Reconciler.take_changes`   that shard
    a new run, or its jobs' estimate  `note_run`                  that shard's meter
    a figure from user code           `note_figure`               every shard's meter and memory

The last one is a single flag, because user code may call it from any thread. A meter that has
measured anything is read for every report, as its mean changes with time alone.

`version` answers another question: whether a heartbeat needs a new report at all.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from shard_coordinator.executor.shards.local_shard import LocalShard, Phase
from shard_coordinator.executor.shards.reconciler import Reconciler
from shard_coordinator.executor.shards.shard_run import ShardRun
from shard_coordinator.ownership.shard import LoadMeter
from shard_coordinator.wire.protocol import HeldShard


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
        self._must_read_all = True
        # These two have every held shard. An entry has the load that was last read.
        self._epochs: dict[str, int] = {}
        self._entries: dict[str, HeldShard] = {}
        self._meters_to_read: dict[str, LoadMeter] = {}
        self._estimates: dict[str, float] = {}  # each shard's part of `estimated_load`

    def outdate(self) -> None:
        """Have the next heartbeat include a report, because shards or epochs have changed."""
        self.version += 1

    def note_figure(self) -> None:
        """Note a load or an amount of memory from user code. Thread-safe."""
        self._must_read_all = True
        self.version += 1

    def note_run(self, run: ShardRun) -> None:
        """Have the next report read a run that is new, or whose jobs have a new estimate."""
        if run.key in self._epochs:
            self._meters_to_read[run.key] = run.state.meter

    def _refresh(self) -> None:
        changes = self._reconciler.take_changes()
        for key, shard in changes.items():
            self._update(key, shard)
        keys: Iterable[str] = filter(self._runs.__contains__, changes)
        if self._must_read_all:
            self._must_read_all = False  # first, so that no thread's figure is missed
            keys, self.memory = self._runs, {}
        for key in keys:
            run = self._runs[key]
            self.note_run(run)
            if run.state.memory is not None:
                self.memory[key] = run.state.memory

    def _update(self, key: str, shard: LocalShard | None) -> None:
        for table in (self.starting, self.memory, self._meters_to_read, self._estimates):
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
        unlisted = [key for key in recorded or () if key not in self._epochs]
        self._refresh()
        if recorded and unlisted:
            recorded = self._with_leftovers(recorded, unlisted)
        in_use = {}
        for key, meter in self._meters_to_read.items():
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
        self._meters_to_read, self.estimated_load = in_use, sum(self._estimates.values())
        self.has_measured_loads |= bool(in_use)
        return self._entries.copy()

    def _with_leftovers(
        self, recorded: Mapping[str, float], unlisted: Iterable[str]
    ) -> Mapping[str, float]:
        """Split what was charged to shards that are in neither this report nor the last.

        A task that such a shard has left behind, as in a library's pool, still loads the process.
        The work of a shard that has only just left is omitted, because it has moved with the shard.
        Adding it to the others would hide the move's effect, and cause further moves.
        """
        leftover_s = sum(recorded[key] for key in unlisted if key not in self._epochs)
        if not leftover_s:
            return recorded
        own = {key: recorded.get(key, 0.0) for key in self._meters_to_read}
        own_s = sum(own.values())
        return {
            key: used_s + leftover_s * (used_s / own_s if own_s else 1 / len(own))
            for key, used_s in own.items()
        }

    def acknowledge(self) -> None:
        """Mark the last reported loads as delivered."""
        for meter in self._meters_to_read.values():
            meter.acknowledge()
