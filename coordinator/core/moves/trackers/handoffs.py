"""Tracks how long each unfinished handoff has been in its current phase."""

from dataclasses import dataclass, field

from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.stats import HandoffId


@dataclass(slots=True)
class HandoffTracker:
    """The timers of one namespace's unfinished handoffs."""

    open: dict[HandoffId, tuple[ShardState, float]] = field(default_factory=dict)
    """Each handoff's phase and when this leader first saw it. Each phase has its own deadline."""
    overdue: dict[HandoffId, float] = field(default_factory=dict)
    """When the leader stopped renewing the lease of each overdue shard."""

    def update(self, namespace: NamespaceState, now: float) -> list[Shard]:
        """Start and drop timers to match the namespace. Return the shards of new handoffs."""
        shards = (namespace.shards[key] for key in namespace.in_flight)
        current = {(shard.key, shard.epoch): shard for shard in shards}
        opened = [shard for handoff, shard in current.items() if handoff not in self.open]
        for ended in self.open.keys() - current.keys():
            del self.open[ended]
            self.overdue.pop(ended, None)
        for handoff, shard in current.items():
            if handoff not in self.open or self.open[handoff][0] is not shard.state:
                self.open[handoff] = (shard.state, now)
            if shard.overdue:
                self.overdue.setdefault(handoff, now)
        return opened

    def backdate(self, handoff: HandoffId, *, phase_since: float, overdue_since: float) -> None:
        """Start an open handoff's timers before this term. Only an overdue one has the second."""
        phase, _ = self.open[handoff]
        self.open[handoff] = (phase, phase_since)
        if handoff in self.overdue:
            self.overdue[handoff] = overdue_since
