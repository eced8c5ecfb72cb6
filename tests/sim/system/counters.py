"""Checks that shards lose no state: each has a counter that a start loads and a stop saves.

A running shard increments its counter in memory, so increments are lost if the shard starts again
before its stop has saved them. Such a loss is:

- acceptable if the process was killed or lost its lease;
- acceptable only if it is reported to the operator, when the stop raised, exceeded the release
  timeout or waited behind one that did, or when the process ran out of time to exit;
- otherwise a violation.

The system simulation runs this check in every seed. The *release timeout* is the time that the
policy allows an owner for stopping a shard.
"""

import asyncio
import contextlib
import json
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.model.events import Event
from shard_coordinator import Executor
from shard_coordinator.ownership.lease import LeaseState
from tests.sim.system.loop import WALL_MS, Process
from tests.sim.system.ownership import ShardRun
from tests.sim.world import World

REPORT_EVENT_KINDS: Final = ("stop_failed", "handoff_overdue")
"""The events in the namespace's log that tell the operator of a failed stop."""
EXITED: Final = "its process exited"
"""The cause of a loss when the process exited before its stop had saved the counter."""
WALL_ERROR_S: Final = 0.5
"""How far a node's wall clock may be behind."""
CLOCK_MARGIN: Final = 0.98
"""Allows for clock drift when a stop's duration is compared with the release timeout."""


@dataclass(eq=False, slots=True)
class _CountedRun:
    """The counter of one run of a shard, with the simulation times of its load and its stop."""

    shard_run: ShardRun
    loaded: int
    """The counter's value when the run began."""
    loaded_s: float
    stop_began_s: float = inf
    stop_ended_s: float = inf
    has_raised: bool = False

    @property
    def value(self) -> int:
        return self.loaded + self.shard_run.increments

    def __str__(self) -> str:
        run = self.shard_run
        return f"{run.increments} increments of {run.shard.key} on {run.process.name} were lost"


class CounterChecker:
    """Stores the counters, and judges each loss.

    A *run* is one shard in one process, from its start to its stop. A save is accepted only from
    the run that loaded the counter last.
    """

    def __init__(self, world: World, release_timeout_s: float) -> None:
        self.saves = 0
        """The number of accepted saves, for the simulation's summary."""
        self.executors: dict[Process, Executor] = {}
        """The kit's executor in each process. The processes add themselves."""
        self._world = world
        self._release_timeout_s = release_timeout_s
        self._saved: dict[str, int] = defaultdict(int)
        self._latest: dict[str, _CountedRun] = {}
        self._runs: dict[ShardRun, _CountedRun] = {}
        self._killed: set[Process] = set()
        self._lease_lost_s: dict[Process, float] = {}
        self._errors: dict[asyncio.AbstractEventLoop, list[str]] = defaultdict(list)
        self._unjustified_loss: str | None = None
        self._to_report: list[tuple[_CountedRun, str]] = []
        """The losses that must be reported to the operator, with their causes."""

    def record_kill(self, process: Process) -> None:
        """Record that a fault killed a process."""
        self._killed.add(process)

    def record_lease_loss(self, process: Process) -> None:
        """Record that an executor's lease expired or was taken away."""
        self._lease_lost_s[process] = self._world.now

    def record_error(self, loop: asyncio.AbstractEventLoop, text: str) -> None:
        """Record an error in the log of the process with this loop."""
        self._errors[loop].append(text)

    def load(self, run: ShardRun) -> None:
        """Load a counter, which must include the increments of the previous run."""
        key = run.shard.key
        if key in self._latest:
            self._check_saved(self._latest[key])
        self._latest[key] = self._runs[run] = _CountedRun(run, self._saved[key], self._world.now)

    @contextlib.contextmanager
    def saving(self, shard_run: ShardRun) -> Iterator[None]:
        """Wrap a stop. The counter is saved if the block completes."""
        run, key = self._runs[shard_run], shard_run.shard.key
        run.stop_began_s, value = self._world.now, run.value
        try:
            yield
        except Exception:
            run.has_raised = True
            raise
        finally:
            run.stop_ended_s = self._world.now
        if self._latest[key] is run:
            self._saved[key] = value
            self.saves += 1

    def _check_saved(self, run: _CountedRun) -> None:
        """If the run lost increments, classify the loss as the module docstring describes."""
        process = run.shard_run.process
        if self._saved[run.shard_run.shard.key] == run.value or process in self._killed:
            return
        if self._has_lost_lease(run):
            return
        if cause := self._cause_of_loss(run):
            self._to_report.append((run, cause))
        elif self._unjustified_loss is None:
            stop = "had not begun" if run.stop_began_s == inf else "had neither ended nor timed out"
            self._unjustified_loss = f"{run} at {self._world.now:.3f} s: its stop {stop}"

    def _has_lost_lease(self, run: _CountedRun) -> bool:
        process = run.shard_run.process
        if self._lease_lost_s.get(process, -inf) >= run.loaded_s:
            return True
        # A paused process has not noticed yet.
        return process.is_alive and self.executors[process].lease_state is LeaseState.LOST

    def _cause_of_loss(self, run: _CountedRun) -> str | None:
        """Return a cause that excuses the loss if it is reported, or None if there is none."""
        process, now = run.shard_run.process, self._world.now
        if run.has_raised:
            return "its stop raised"
        if not process.is_alive:
            return EXITED
        # The stop may have hung itself, or have been queued behind a hung stop of its process.
        since_s = run.stop_began_s if run.stop_began_s < inf else now
        overlapping_stops = (
            other
            for other in self._runs.values()
            if other.shard_run.process is process and other.stop_ended_s >= since_s
        )
        longest_s = max(
            min(now, other.stop_ended_s) - other.stop_began_s for other in overlapping_stops
        )
        is_hung = longest_s >= CLOCK_MARGIN * self._release_timeout_s
        return "a stop exceeded the release timeout" if is_hung else None

    def first_violation(self, events: Sequence[Event] | None) -> str | None:
        """Describe the first unjustified or unreported loss, if any.

        `events` is the namespace's event log, or None if a fault may have erased part of it.
        """
        for run in self._latest.values():
            if run.shard_run.is_over:
                self._check_saved(run)
        unreported = (
            f"{run} because {cause}, and this was not reported to the operator"
            for run, cause in self._to_report
            if not self._is_reported(run, cause, events)
        )
        return self._unjustified_loss or next(unreported, None)

    def _is_reported(self, run: _CountedRun, cause: str, events: Sequence[Event] | None) -> bool:
        """Whether the event log, or the error log of an exited process, names the shard."""
        process, key = run.shard_run.process, run.shard_run.shard.key
        if cause != EXITED and (events is None or process in self._killed):
            return True  # the report may have been made, or been about to be sent
        if not process.is_alive:  # no node may have been reachable until the exit
            # The log names a shard as shard=KEY, or as a quoted key.
            pattern = re.compile(rf"""(shard=|['"]){re.escape(key)}\b""")
            if any(map(pattern.search, self._errors[process.loop])):
                return True
        # Events have wall-clock times, and `WALL_MS` is that time at the start of the simulation.
        since_ms = WALL_MS + 1000 * (run.loaded_s - WALL_ERROR_S)
        return any(
            key in _shards_named_in(event)
            for event in events or ()
            if event.kind in REPORT_EVENT_KINDS
            and event.executor == run.shard_run.executor
            and event.at_ms >= since_ms
        )


def _shards_named_in(event: Event) -> list[str]:
    """An event names one shard, or lists several as JSON in its detail."""
    return [event.shard] if event.shard else json.loads(event.detail or "[]")
