"""Decides how many silent executors make a mass failure, and tracks the recovery.

In a mass failure, a *hold* keeps the shards of silent executors from being reassigned. An executor
can lose that protection in two ways:

- It is *released* by the leader, once a replacement has joined, or once the hold's time is over and
  the others have room for its load. The hold continues for the rest. This is not replicated, so a
  new leader decides again.
- It is *given up* by `ProceedMassFailure`, which ends the hold. An operator sends that command, or
  the leader when it has released every silent executor. It sets the replicated `Executor.given_up`.

That flag alone would not do, because it stays set until the alarm ends. An executor that returned
meanwhile would have no protection in a second outage. So the leader also notes the executor's
heartbeat sequence, and treats it as given up only while that is unchanged.
"""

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


def joined_during_alarm(namespace: NamespaceState, record: Executor) -> bool:
    """Whether there is a mass failure, and this incarnation joined after it began."""
    alarm = namespace.info.mass_failure
    return alarm is not None and record.joined_at_ms > alarm.since_ms


@dataclass(slots=True)
class Responders:
    """Tells whether a fleet is still coming back during a hold.

    It is when one of its executors responds again, or more respond at once than before. A new name
    alone shows nothing, because a crash loop has one for each start. The number alone would miss
    an executor that returns while another leaves.
    """

    awaited: set[str] | None = None
    """The executors that have not responded since the hold began. None until the first `add`."""
    most: int = 0
    grew_at: float = -inf
    """When an awaited executor last responded, or `most` rose."""

    def add(self, namespace: NamespaceState, responding: set[str], now: float) -> None:
        """Record the open executors that respond now."""
        if self.awaited is None:
            self.awaited = {*namespace.executors}
        if len(responding) > self.most or not self.awaited.isdisjoint(responding):
            self.awaited -= responding
            self.most, self.grew_at = max(self.most, len(responding)), now


@dataclass(slots=True)
class FailoverHold:
    """The progress of a hold that can end without an operator."""

    since: float
    released: set[str] = field(default_factory=set)
    """The released executors that are still silent."""
    released_capacity: float = 0.0
    """Total capacity of the executors released because replacements joined."""
    responders: Responders = field(default_factory=Responders)
    lacks_room: bool = False
    """The time limit is over, but the live executors cannot take the remaining load."""

    def is_over(self, limit_s: float, lease_s: float, now: float) -> bool:
        """Whether the time limit has passed, and no executor has returned for a lease.

        Otherwise, the first to return from a partition would get the shards of all others.
        """
        return now - self.since >= limit_s and now - self.responders.grew_at >= lease_s


@dataclass(slots=True)
class MassFailureTracker:
    """The leader's progress through a mass failure of one namespace."""

    roster: Roster
    sequences: Mapping[tuple[str, str], int]
    """A live view of `ExecutorReports.sequences`."""
    hold: FailoverHold | None = None
    recovered_since: float | None = None
    """When enough executors were responsive again."""
    sequence_when_given_up: dict[tuple[str, str], int | None] = field(default_factory=dict)
    """By (executor, incarnation). None if it had sent this leader no heartbeat."""
    inherited_responders: Responders = field(default_factory=Responders)
    """Those that responded to earlier leaders, if these marked the others as silent. The next hold
    starts with them, so that an election does not prolong it."""

    def inherit_responders(self, silent: frozenset[str], fleet_size: int, since: float) -> None:
        """Note which executors earlier leaders found silent, and when that set last changed."""
        self.inherited_responders = Responders(
            awaited={*silent}, most=fleet_size - len(silent), grew_at=since
        )

    def begin_hold(self, since: float) -> FailoverHold:
        """Start to follow a hold, which takes over the inherited responders."""
        self.hold = FailoverHold(since, responders=self.inherited_responders)
        self.inherited_responders = Responders(grew_at=self.hold.responders.grew_at)
        return self.hold

    def record_given_up(self, namespace: NamespaceState) -> None:
        """Note the last heartbeat of each given-up executor, to detect its return."""
        if namespace.info.mass_failure is None:
            self.sequence_when_given_up.clear()
            return
        for record in self.roster.refreshed(namespace).given_up:
            name = (record.id, record.incarnation)
            self.sequence_when_given_up.setdefault(name, self.sequences.get(name))

    def is_given_up(self, record: Executor) -> bool:
        """Whether the executor was given up and has sent no heartbeat since."""
        if not record.given_up:  # the common case
            return False
        name = (record.id, record.incarnation)
        return self.sequence_when_given_up.get(name) == self.sequences.get(name)

    def add_pause(self, gap_s: float) -> None:
        """Exclude a leader stall from the recovery time."""
        if self.recovered_since is not None:
            self.recovered_since += gap_s
