"""Remembers which workers are cut off, and when they may return."""

from collections.abc import Collection
from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.model.actions import NO_STORE_REASON
from coordinator.core.planner.cover import Pair
from coordinator.core.state.namespace import NamespaceState

RETURN_ROUNDS: Final = 8
"""A worker returns after this many rounds without a reason to cut it off. A new leader needs up to
five to confirm the reports again."""

RETURN_ROUNDS_MAX: Final = 128
RELAPSE_S: Final = 600.0
"""A worker that is cut off again within this time after its return waits twice as long."""


@dataclass(slots=True)
class CutOff:
    """A worker that gets no shards and gives up those that it has."""

    needed_at: float
    """When the worker last had to be cut off."""
    rounds: int = RETURN_ROUNDS
    is_for_store: bool = False
    """Whether it was last cut off for its store, and not for a broken pair."""


class CutOffTracker:
    """One namespace's broken pairs, and the workers that were chosen for them."""

    def __init__(self, namespace: NamespaceState, now: float) -> None:
        """Start with the choice of the previous leader, which its cordons show."""
        self.workers = {
            c.target: CutOff(now, is_for_store=c.reason == NO_STORE_REASON)
            for c in namespace.cordons.values()
            if c.is_automatic
        }
        self.without_store: set[str] = set()
        """The workers whose store fails now, while another's works."""
        self.pairs: frozenset[Pair] = frozenset()
        """The confirmed pairs."""
        self.targets: dict[str, list[str]] = {}
        """By worker, those that it cannot reach."""
        self.reporters: dict[str, list[str]] = {}
        """By worker, those that cannot reach it."""
        self.grown_at = -inf
        """When a pair was last added."""
        self.waiting_since: float | None = None
        """Since when more workers should be cut off, while the pairs have not settled."""
        self.is_too_wide = False
        """Whether too many workers would have to be cut off."""
        self.next_at = now
        self._returned: dict[str, tuple[float, int]] = {}

    def __contains__(self, executor: object) -> bool:
        return executor in self.workers

    def must_be_emptied(self, executor: str) -> bool:
        """Whether its shards are better off elsewhere. Not so once all stores work, or all fail."""
        cut = self.workers.get(executor)
        return cut is not None and (not cut.is_for_store or executor in self.without_store)

    def cause(self, executor: str) -> str:
        """What the worker is cut off from, for messages."""
        cut = self.workers.get(executor)
        return "its store" if cut is not None and cut.is_for_store else "other workers"

    def record_pairs(self, pairs: frozenset[Pair], now: float) -> None:
        """Replace the confirmed pairs."""
        if pairs == self.pairs:
            return
        if not pairs <= self.pairs:
            self.grown_at = now
        self.pairs, self.targets, self.reporters = pairs, {}, {}
        for reporter, target in pairs:
            self.targets.setdefault(reporter, []).append(target)
            self.reporters.setdefault(target, []).append(reporter)

    def cut_off(self, names: Collection[str], now: float) -> None:
        """Add workers."""
        for name in names:
            returned_at, rounds = self._returned.pop(name, (-inf, 0))
            is_relapse = now - returned_at < RELAPSE_S
            rounds = min(2 * rounds, RETURN_ROUNDS_MAX) if is_relapse else RETURN_ROUNDS
            self.workers[name] = CutOff(now, rounds)

    def release(self, names: Collection[str], now: float) -> None:
        """Let workers return."""
        self._returned = {
            name: last for name, last in self._returned.items() if now - last[0] < RELAPSE_S
        }
        for name in names:
            self._returned[name] = (now, self.workers.pop(name).rounds)
