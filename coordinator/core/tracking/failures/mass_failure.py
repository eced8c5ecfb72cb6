"""Decides how many unresponsive executors make a mass failure, and tracks the recovery."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf

from coordinator.core.model.types import Executor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.roster import Roster


def is_mass_failure(silent: int, total: int, ratio: float, at_least: int = 3) -> bool:
    """Whether so many executors are silent that a network fault is the likely cause.

    Fewer than `at_least` never count: two crashes at once can be a coincidence.
    """
    return silent >= at_least and silent >= ratio * total


@dataclass(slots=True)
class FailoverHold:
    """The state of a failover pause that can end without an operator."""

    since: float
    released: set[str] = field(default_factory=set)
    """Unresponsive executors that the hold no longer protects."""
    released_capacity: float = 0.0
    """Total capacity of the executors released because replacements joined."""
    seen_live: set[str] = field(default_factory=set)
    returned_at: float = -inf
    """When an executor was last added to `seen_live`."""
    lacks_room: bool = False
    """The time limit is over, but the live executors cannot take the remaining load."""


@dataclass(slots=True)
class MassFailureTracker:
    """The leader's progress through a mass failure of one namespace."""

    roster: Roster
    sequences: Mapping[tuple[str, str], int]
    """A live view of `ExecutorReports.sequences`."""
    hold: FailoverHold | None = None
    recovered_since: float | None = None
    """When enough executors were responsive again."""
    given_up: dict[tuple[str, str], int | None] = field(default_factory=dict)
    """The heartbeat sequence of each incarnation when it was exempted from the hold."""
    known_live: set[str] = field(default_factory=set)
    """The executors that responded to earlier leaders, if those marked the others as silent."""
    known_live_since: float = -inf

    def record_given_up(self, namespace: NamespaceState) -> None:
        """Note the last heartbeat of each executor cleared for failover, to detect its return."""
        if namespace.info.mass_failure is None:
            self.given_up.clear()
            return
        for record in self.roster.refreshed(namespace).given_up:
            name = (record.id, record.incarnation)
            self.given_up.setdefault(name, self.sequences.get(name))

    def is_given_up(self, record: Executor) -> bool:
        """Whether the executor was cleared for failover and has sent no heartbeat since."""
        if not record.given_up:  # the common case
            return False
        name = (record.id, record.incarnation)
        return self.given_up.get(name) == self.sequences.get(name)

    def add_pause(self, gap_s: float) -> None:
        """Exclude a leader stall from the recovery time."""
        if self.recovered_since is not None:
            self.recovered_since += gap_s
