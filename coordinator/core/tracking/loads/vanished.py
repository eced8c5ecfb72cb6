"""Remembers the executors whose load has vanished, and what their shards weighed before.

The means of those shards keep following the reports. Frozen means would be simpler, but the work
may really have ended, and the status and the capacity advice would then show it for ever. The
former means are kept here instead. A shard gets its own back when it leaves the executor, and
checkpoints contain them, so that the next leader finds the same loss. If the work has really ended,
the state thus follows the shards to an executor that replaces this one, until `balance now`.

`balancing/decisions/vanished.py` decides when that state begins and ends.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from coordinator.core.model.load_checkpoint import LoadEntry
from coordinator.core.tracking.loads.tracker import LoadTracker


@dataclass(slots=True)
class VanishedLoad:
    """The state of one executor."""

    since: float
    former: dict[str, float] = field(default_factory=dict)
    """By key, the mean of each of its shards before the loss, or before the shard arrived."""
    former_total: float = 0.0
    former_rest: float = 0.0
    """That total without the heaviest shard, whose mean may be from a burst that has ended."""
    revision: int = -1
    """The revision of its assignments that `former` covers."""


class VanishedLoads:
    """The executors of one namespace. They are kept by name, and so through a restart."""

    def __init__(self, loads: LoadTracker) -> None:
        self._loads = loads
        self.executors: dict[str, VanishedLoad] = {}
        self.confirmed: frozenset[str] = frozenset()
        """Those whose loss has lasted. The others only get nothing from fine tuning."""
        self.offered: Counter[str] = Counter()
        """By pool, the shards placed while it had such an executor."""

    def restore_means(self, keys: Iterable[str]) -> None:
        """Give these shards their former means, if they have any."""
        if self.executors:
            wanted = set(keys)
            for name, state in self.executors.items():
                found = wanted & state.former.keys()
                self._loads.raise_means(name, {key: state.former[key] for key in found})

    def entries(self, keys: Iterable[str]) -> list[LoadEntry]:
        """Like `LoadTracker.entries`, but with the former means."""
        entries = self._loads.entries(keys)
        if not self.executors:
            return entries
        wanted, former = {key for key, _, _ in entries}, dict[str, float]()
        for state in self.executors.values():
            former |= {key: state.former[key] for key in wanted & state.former.keys()}
        return [(key, former.get(key, mean), weight) for key, mean, weight in entries]
