"""Measures, on every node, how long the replicated state has been waiting for something.

A new leader continues from its own measurements, so frequent elections cannot postpone a timeout
for ever. All times are this node's monotonic seconds.
"""

from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

from coordinator.core.model.types import ClaimWindow
from coordinator.core.ownership.trackers.mass_failure import joined_during_alarm
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState


class Wait(Enum):
    """A kind of timer."""

    SILENT = auto()
    SAME_SILENT = auto()
    """The set of executors that are marked as silent has not changed."""
    CLOSED = auto()
    """The lease of a superseded or evicted incarnation."""
    HANDOFF = auto()
    OVERDUE = auto()
    SHORTENED_LEASE = auto()
    WINDOW = auto()
    SEALED_WINDOW = auto()
    RESERVATION = auto()
    FIRST_ASSIGNMENT = auto()
    PARK = auto()


_AFTER_ELECTION = (Wait.CLOSED, Wait.OVERDUE, Wait.SHORTENED_LEASE, Wait.SEALED_WINDOW)
"""These timers start at the next election. A follower can apply an entry before the leader does,
and the leader may renew leases until then."""

Timer = tuple[Wait, Hashable]


@dataclass(slots=True)
class NamespaceTimers:
    """The running timers of one namespace."""

    revision: int = -1
    started: dict[Timer, float] = field(default_factory=dict)
    """Infinite for a timer that starts at the next election."""

    def since(self, wait: Wait, subject: Hashable, now: float) -> float:
        """When a timer started, or `now` if it has not."""
        return min(now, self.started.get((wait, subject), now))


class ClusterTimers:
    """The timers of all namespaces. Calling `observe` less often only makes them start later."""

    def __init__(self) -> None:
        self.term = 0
        self.previous_term_s = inf
        """How long this node followed the term before the current one."""
        self._term_since = -inf
        self._namespaces: dict[tuple[str | None, int], NamespaceTimers] = {}

    def of(self, state: ClusterState, namespace: NamespaceState) -> NamespaceTimers:
        """Return a namespace's timers. A new cluster id or a recreated namespace has none."""
        key = (state.cluster_id, namespace.info.created_revision)
        return self._namespaces.get(key) or NamespaceTimers()

    def observe(self, state: ClusterState, term: int, now: float) -> None:
        """Start and drop timers. `term` is the current one, and that of the last applied entry."""
        if term != self.term:
            self.term, self.previous_term_s, self._term_since = term, now - self._term_since, now
            for timers in self._namespaces.values():
                timers.started = {timer: min(at, now) for timer, at in timers.started.items()}
        current = {}
        for namespace in state.namespaces.values():
            timers = self.of(state, namespace)
            current[state.cluster_id, namespace.info.created_revision] = timers
            if timers.revision != namespace.revision:
                timers.revision = namespace.revision
                timers.started = {
                    timer: timers.started.get(timer, inf if timer[0] in _AFTER_ELECTION else now)
                    for timer in _running(namespace)
                }
        self._namespaces = current


def marked_silent(namespace: NamespaceState) -> frozenset[str]:
    """The executors that have a `Silence` mark, unless they joined during a mass failure."""
    return frozenset(
        name
        for name, record in namespace.executors.items()
        if record.silence and not joined_during_alarm(namespace, record)
    )


def window_timer(namespace: NamespaceState, window: ClaimWindow) -> Timer:
    """The timer of a claim window's current phase. The first executor starts it again."""
    wait = Wait.SEALED_WINDOW if window.is_sealed else Wait.WINDOW
    return wait, (window.epoch_floor, namespace.has_executors)


def _running(namespace: NamespaceState) -> Iterator[Timer]:
    info = namespace.info
    yield Wait.SHORTENED_LEASE, info.policy_version
    yield Wait.SAME_SILENT, marked_silent(namespace)
    if info.window is not None:
        yield window_timer(namespace, info.window)
    for name, record in namespace.executors.items():
        if record.silence is not None:
            yield Wait.SILENT, (name, record.silence)
        if record.predecessor is not None or record.evicted:
            yield Wait.CLOSED, (name, record.predecessor or record.incarnation)
        if not namespace.has_owners:
            yield Wait.FIRST_ASSIGNMENT, (name, record.incarnation)
    for key in namespace.in_flight:
        shard = namespace.shards[key]
        yield Wait.HANDOFF, (key, shard.epoch, shard.state)
        if shard.overdue:
            yield Wait.OVERDUE, (key, shard.epoch)
    for name, reservation in namespace.reservations.items():
        yield Wait.RESERVATION, (name, reservation.incarnation)
    for key in namespace.strikes.auto_parked:
        yield Wait.PARK, (key, namespace.shards[key].epoch)
