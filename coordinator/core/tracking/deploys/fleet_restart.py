"""Tracks a rolling restart of the executors, for a balancer that would leave the last one empty.

A *refill* levels the shards that the restart displaced; see `balancing/decisions/refill.py`.
"""

from collections.abc import Mapping
from math import inf
from typing import Final

from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.deploys.displaced_shards import RECALLED_MS, DisplacedShards

SETTLE_S: Final = 15.0
"""The refill waits this long after an executor has joined or left. If the deploy continues, the
next executor to leave fills the empty one, and its shards move only once."""

POSTPONED_MAX_S: Final = 600.0
"""The longest that joins, departures and running work can postpone a refill."""

COMPLETE_AFTER_S: Final = 600.0
"""A fleet that has had its old size for this long is no longer restarting."""

ABANDONED_AFTER_S: Final = 86_400.0
"""A fleet that has been smaller for this long was scaled in."""


class FleetRestart:
    """Tells executors that replace others from those that enlarge the fleet."""

    def __init__(
        self, namespace: NamespaceState, members: Mapping[str, str], at_ms: int, *, gives_back: bool
    ) -> None:
        """Start tracking. `members` has the incarnation of each open executor."""
        self.gives_back = gives_back
        """Whether a former owner gets its own shards back, and so needs no refill."""
        self.displaced = DisplacedShards()
        self.displaced.recall(namespace, at_ms)
        namespace.add_observer(self.displaced)
        self.refill_at = inf
        """When the displaced shards are to be levelled; infinite if there is no need."""
        self.is_giving_back = False
        """Whether shards are on their way back to their former owners."""
        self._latest_refill_at = inf
        self._changed_at = -inf
        self._size = 0
        """How many executors had shards before the restart."""
        self._members = dict(members)
        if former := self.displaced.former_owners():
            # The previous leader may not have finished, so treat recent joins as new.
            self._size = len({*members, *former})
            for name in members:
                if namespace.executors[name].joined_at_ms >= at_ms - RECALLED_MS:
                    del self._members[name]

    def observe(self, namespace: NamespaceState, members: Mapping[str, str], now: float) -> None:
        """Note joins and departures, and schedule a refill if an executor was replaced."""
        former = self.displaced.former_owners()
        if members == self._members and self._changed_at > -inf:
            is_owed = self.gives_back and not members.keys().isdisjoint(former)
            is_complete = len(members) >= self._size and not is_owed
            wait_s = COMPLETE_AFTER_S if is_complete else ABANDONED_AFTER_S
            if self.refill_at == inf and now - self._changed_at >= wait_s:
                self.displaced.clear()
                self._size = 0
            return
        before, self._members, self._changed_at = self._members, dict(members), now
        stayed = {name for name in before if members.get(name) == before[name]}
        joined = members.keys() - stayed
        has_departure = len(stayed) < len(before)
        if has_departure:
            held = sum(bool(namespace.owned(name)) or name in former for name in before)
            self._size = max(self._size, held)
        if self.gives_back:
            joined -= set(former)
        is_replaced = bool(joined) and len(stayed) < self._size
        was_replaced_first = has_departure and len(stayed) >= self._size > 0
        if is_replaced or was_replaced_first or self.refill_at < inf:
            self._latest_refill_at = min(self._latest_refill_at, now + POSTPONED_MAX_S)
            self.refill_at = min(now + SETTLE_S, self._latest_refill_at)

    @property
    def awaits_refill(self) -> bool:
        """Whether a refill is scheduled or running, and has any shard to move."""
        return self.refill_at < inf and bool(self.displaced.former_owners())

    def end_refill(self, now: float, *, has_busy_shards: bool) -> None:
        """Note that the refill has nothing to move. It tries again while shards are busy."""
        if not has_busy_shards or now >= self._latest_refill_at:
            self.refill_at = self._latest_refill_at = inf
