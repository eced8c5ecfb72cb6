"""Ownership and routing invariants, checked in simulation time from the clients' side.

The checks use only what the client library exposes: callbacks, `may_act`, `lease_left_s`, `epoch`
and routing tables. They must not depend on faults or node state.

Callbacks receive a `Shard` handle, whose `may_act()` says whether the executor may work on the
shard now. A *script* is the list of faults of one simulated run.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.router import Router
from tests.sim.system.loop import Process
from tests.sim.world import World

LINES_MAX: Final = 400
"""The number of history lines kept for debugging a failure."""
PROMPT_STOP_S: Final = 0.2
"""The time in which a process stops a shard that has started elsewhere during its pause. It is less
than the two heartbeat intervals after which the leader raises an alarm."""


@dataclass(eq=False, slots=True)
class ShardRun:
    """One run of a shard in one process, as seen by its callbacks."""

    process: Process
    executor: str
    shard: Shard
    is_started: bool = False
    """Whether `on_start` has finished."""
    is_over: bool = False
    """Whether the last callback has finished."""
    is_clean: bool = False
    """Whether that was a stop which ended without an error, while the shard was still its own."""
    increments: int = 0
    """The shard's work, for `counters.py`: one per loop iteration in which it could act."""
    is_replaced: bool = False
    """Whether the shard has started elsewhere while this process was paused."""
    resumed_s: float = inf
    """When the process first ran after that."""


class OwnershipChecker:
    """Observes every process that may act on shards."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.violation: str | None = None
        self.starts = 0
        """The number of calls of `on_start`, for the outcome of the run."""
        self.moves = 0
        """How many of those were on another executor than the shard's previous start."""
        self.clean_starts = 0
        """How many starts were told that the last stop was clean."""
        self.epochs_may_drop = False
        """Disables the epoch checks. Set for scripts that restore old copies of the nodes' disks
        or set clocks back, after which epochs keep rising only if an executor survives to report
        the highest one."""
        self.late_stops: set[str] = set()
        """The shards that were started while another process was still stopping them, unless that
        one was paused and then stopped them promptly. `alarms.py` accepts the coordinator's reports
        of a second owner for these."""
        self.history: list[str] = []
        self._digest = hashlib.blake2b(digest_size=8)
        # The inner dictionaries serve as sets whose order is deterministic.
        self._runs_by_key: dict[str, dict[ShardRun, None]] = {}
        self._runs_by_process: dict[Process, dict[ShardRun, None]] = {}
        self._epochs: dict[str, tuple[int, Process]] = {}
        """The highest epoch at which each shard was started, and by which process."""
        self._fences: dict[str, int] = {}
        """The highest epoch at which any process acted, as a fencing store would record it."""
        self._last_owners: dict[str, str] = {}
        self._last_runs: dict[str, ShardRun] = {}

    @property
    def digest(self) -> str:
        """A hash of the recorded history. The same seed gives the same digest."""
        return self._digest.hexdigest()

    def fail(self, message: str) -> None:
        """Record a violation. Only the first is kept."""
        if self.violation is None:
            self.violation = f"{self.world.now:.3f} s: {message}"
            self.log(f"VIOLATION {message}")

    def record_epoch_regression(self, message: str) -> None:
        """Record that an epoch decreased or was used twice."""
        if not self.epochs_may_drop:
            self.fail(message)

    def log(self, line: str) -> None:
        """Append a line to the history."""
        entry = f"{self.world.now:.6f} {line}"
        self._digest.update(entry.encode())
        self.history.append(entry)
        if len(self.history) > LINES_MAX:
            del self.history[: LINES_MAX // 2]

    # Reports from callbacks.

    def record_start(self, process: Process, executor: str, shard: Shard) -> ShardRun:
        """Record a call of `on_start` and check that no other owner conflicts with it."""
        key, epoch = shard.key, shard.epoch
        self.log(f"{process.name} starts {key} under {epoch}")
        self.starts += 1
        self._check_previous_runs(process, shard)
        self._check_start_epoch(process, key, epoch)
        self._check_last_stop(process, shard)
        if self._last_owners.setdefault(key, executor) != executor:
            self.moves += 1
            self._last_owners[key] = executor
        runs = self._runs_by_key[key]
        # If `on_start` is called again with the same `Shard` object, its run continues.
        run = next((shard_run for shard_run in runs if shard_run.shard is shard), None)
        if run is None:
            run = ShardRun(process, executor, shard)
            runs[run] = None
            self._runs_by_process.setdefault(process, {})[run] = None
        run.is_over = run.is_clean = False
        self._last_runs[key] = run
        return run

    def _check_last_stop(self, process: Process, shard: Shard) -> None:
        if not shard.last_stop_was_clean:
            return
        self.clean_starts += 1
        last = self._last_runs.get(shard.key)
        if last is None or not last.is_clean:
            truth = "it has never run" if last is None else f"that on {last.process.name} was not"
            self.fail(f"{process.name} is told of a clean stop of {shard.key}, but {truth}")

    def _check_previous_runs(self, process: Process, shard: Shard) -> None:
        key, epoch = shard.key, shard.epoch
        for other in self._runs_by_key.setdefault(key, {}):
            if other.is_over or other.shard is shard:
                continue
            if other.process is process:
                self.fail(f"{process.name} starts {key} twice")
            if other.process.is_paused:
                other.is_replaced = True
            else:
                self.late_stops.add(key)
            if other.shard.lease_left_s > 0.0:
                self.fail(
                    f"{process.name} starts {key} under {epoch} while {other.process.name} has "
                    f"{other.shard.lease_left_s:.3f} s of its lease under {other.shard.epoch} left"
                )

    def _check_start_epoch(self, process: Process, key: str, epoch: int) -> None:
        highest, last_starter = self._epochs.get(key, (0, process))
        if epoch < highest or (epoch == highest and last_starter is not process):
            self.record_epoch_regression(
                f"{process.name} starts {key} under {epoch} after {highest} on {last_starter.name}"
            )
        self._epochs[key] = (max(epoch, highest), process)

    def record_started(self, run: ShardRun) -> None:
        """Record that `on_start` has finished."""
        run.is_started = True
        self.log(f"{run.process.name} runs {run.shard.key}")

    def record_stopped(self, run: ShardRun) -> None:
        """Record that a shard's stop code has ended without an error."""
        run.is_clean = run.shard.may_save()

    def record_end(self, run: ShardRun) -> None:
        """Record that a shard's last callback is about to return."""
        self.log(f"{run.process.name} stopped {run.shard.key}")
        run.is_over = True

    def forget(self, run: ShardRun) -> None:
        """Drop the run of a task that has ended. Its shard may stay owned, and get another run."""
        run.is_over = True
        self._runs_by_process.get(run.process, {}).pop(run, None)
        self._runs_by_key[run.shard.key].pop(run, None)

    def run_of(self, process: Process, shard: Shard) -> ShardRun | None:
        """Return the record for a shard handle."""
        return next(
            (run for run in self._runs_by_process.get(process, {}) if run.shard is shard), None
        )

    def record_exit(self, process: Process) -> None:
        """Record that a process has exited and no longer acts on any shard."""
        for run in self._runs_by_process.pop(process, {}):
            run.is_over = True
            self._runs_by_key[run.shard.key].pop(run, None)

    # Checks after each loop iteration of a process.

    def check(self, process: Process) -> None:
        """Check for concurrent owners, stale epochs, and acting after the last callback."""
        runs = self._runs_by_process.get(process)
        if not runs:
            return
        for run in list(runs):
            shard = run.shard
            if run.is_replaced and not run.is_over:
                run.resumed_s = min(run.resumed_s, self.world.now)
                if self.world.now - run.resumed_s >= PROMPT_STOP_S:
                    self.late_stops.add(shard.key)
            if not shard.may_act():
                if run.is_over:
                    del runs[run]
                    del self._runs_by_key[shard.key][run]
                continue
            if run.is_over:
                self.fail(f"{process.name} may act on {shard.key} although its callbacks are over")
            if run.is_started:
                run.increments += 1
            self._check_no_other_actor(run)
            fence = self._fences.get(shard.key, 0)
            if shard.epoch < fence:
                self.record_epoch_regression(
                    f"{process.name} acts on {shard.key} under {shard.epoch} after {fence}"
                )
            self._fences[shard.key] = max(fence, shard.epoch)

    def _check_no_other_actor(self, run: ShardRun) -> None:
        for other in self._runs_by_key[run.shard.key]:
            if other is not run and other.process.is_alive and other.shard.may_act():
                self.fail(
                    f"{run.process.name} (epoch {run.shard.epoch}) and {other.process.name} "
                    f"(epoch {other.shard.epoch}) may both act on {run.shard.key}"
                )

    def acting_owners(self) -> dict[str, tuple[str, int]]:
        """Map each running shard that may act now to its executor and epoch."""
        return {
            key: (run.executor, run.shard.epoch)
            for key, runs in self._runs_by_key.items()
            for run in runs
            if run.is_started and not run.is_over and run.shard.may_act()
        }


class TableChecker:
    """Checks that a router's cursor and shard epochs never decrease."""

    def __init__(self, checker: OwnershipChecker, name: str) -> None:
        self._checker = checker
        self._name = name
        self._cluster_id = ""
        self._revision = -1
        self._epochs: dict[str, int] = {}
        self.router: Callable[[], Router | None] = lambda: None
        """Returns the router. It is set later, because the router is built with `check`."""

    def check(self) -> None:
        """Check the table after a change."""
        router = self.router()
        if router is None or router.cursor is None:
            return
        cursor = router.cursor
        if cursor.cluster_id == self._cluster_id and cursor.revision < self._revision:
            self._checker.fail(
                f"the table of {self._name} went back to {cursor.revision} from {self._revision}"
            )
        self._cluster_id, self._revision = cursor.cluster_id, cursor.revision
        for key, owner in router.owners().items():
            known = self._epochs.get(key, 0)
            if owner.epoch < known:
                self._checker.record_epoch_regression(
                    f"{self._name} gets epoch {owner.epoch} of {key} after {known}"
                )
            self._epochs[key] = owner.epoch
        self._checker.log(f"{self._name} is at {cursor.revision}")
