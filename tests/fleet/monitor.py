"""Samples the executors of a simulated fleet, to tell whether and since when it is balanced.

A fleet is *balanced* if every shard runs, and its hottest executor has at most `IMBALANCE_MAX`
times the load that it would have in the best possible placement. Loads are fractions of one
executor's capacity. *Live* executors are neither paused nor dead, and *serving* ones should also
carry load.

The fleet scenarios state their requirements in these terms. The `Workload` has each shard's load,
and the `Ledger` records which shards are down.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from tests.fleet.ledger import Ledger
from tests.fleet.loads import hottest_load_bound
from tests.fleet.process import ExecutorProcess, Workload

IMBALANCE_MAX: Final = 1.25
HANDOFF_S: Final = 2.0
"""A shard may be between two executors for this long without counting as down."""
ROUNDING: Final = 1e-9


class BalanceMonitor:
    """The balance at the latest sample, and the highest loads since `reset_peaks`."""

    def __init__(self, workload: Workload, ledger: Ledger) -> None:
        self.balanced_since: float | None = None
        """None while the fleet is not balanced."""
        self.imbalance = 0.0
        """The hottest executor's load divided by the best possible."""
        self.peak_load = 0.0
        """The highest load of any live executor, on which a scenario can set a limit."""
        self.peak_imbalance_by_executor: Final[dict[str, float]] = {}
        """The highest load that each reached by receiving shards, divided by the best possible."""
        self._workload: Final = workload
        self._ledger: Final = ledger
        self._previous_received_counts: dict[ExecutorProcess, int] = {}
        self._previous_loads: dict[ExecutorProcess, float] = {}

    def reset_peaks(self) -> None:
        self.peak_imbalance_by_executor.clear()
        self.peak_load = 0.0

    def count_down_shards(self, now: float, for_at_least_s: float = 0.0) -> int:
        """Count the shards that nobody runs, except those that the scenario makes fail."""
        return sum(
            down_since <= now - for_at_least_s and key not in self._workload.failing_shards
            for key, down_since in self._ledger.down_since_by_shard.items()
        )

    def sample(
        self, now: float, live: Sequence[ExecutorProcess], serving: Sequence[ExecutorProcess]
    ) -> None:
        """Update the balance and the peaks from the executors' present loads."""
        loads = {process: process.load for process in live}
        hottest_load = max(loads.values(), default=0.0)
        self.peak_load = max(self.peak_load, hottest_load)
        self.imbalance = self._relative_to_best(hottest_load, executor_count=max(1, len(serving)))
        # A brief handoff does not end a balanced period, but none begins during a handoff.
        has_lasting_outage = self.count_down_shards(now, for_at_least_s=HANDOFF_S) > 0
        if self.imbalance > IMBALANCE_MAX + ROUNDING or has_lasting_outage:
            self.balanced_since = None
        elif self.balanced_since is None and self.count_down_shards(now) == 0:
            self.balanced_since = now

        # Executors that joined during a shard's handoff could not have taken that shard. The best
        # possible load is therefore computed without them, unless there are no others.
        joined_earlier_count = sum(process.joined_at <= now - HANDOFF_S for process in serving)
        self._update_peak_imbalances(loads, executor_count=joined_earlier_count or len(live))

    def _update_peak_imbalances(
        self, loads: Mapping[ExecutorProcess, float], executor_count: int
    ) -> None:
        """Consider only executors that have received shards and gained load since the last call.

        A task that restarts where it ran only restores that executor's load. Counting it would
        blame placement for the time that balancing takes to fill an executor that has just joined.
        """
        peaks = self.peak_imbalance_by_executor
        for process, load in loads.items():
            has_received = len(process.received) > self._previous_received_counts.get(process, 0)
            if has_received and load > self._previous_loads.get(process, 0.0):
                imbalance = self._relative_to_best(load, executor_count)
                peaks[process.name] = max(imbalance, peaks.get(process.name, 0.0))
            self._previous_received_counts[process] = len(process.received)
            self._previous_loads[process] = load

    def _relative_to_best(self, load: float, executor_count: int) -> float:
        if load == 0.0:
            return 0.0
        return load / hottest_load_bound(self._workload.demand_by_shard.values(), executor_count)
