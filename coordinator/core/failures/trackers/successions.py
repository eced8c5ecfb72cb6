"""Recognizes the process that replaces a crashed one under another name.

By default each start has a new name, so a crash loop looks like many executors that crash once.
None of them would be backed off, and together they would get a healthy shard parked. Counting by
host instead would blame the healthy workers of that host, and hide a shard that crashes them all.

So each crashed process has at most one *successor*: an executor of its host and pool that has
joined since its last heartbeat, under a name that has not run before. The successor takes over its
backoffs. The processes that follow each other form a *series*, which has the name of the first.

The rule can err, and these corrections limit the harm:

- An executor that joins beside a backed-off one gets no shards until that one's next heartbeat.
  Without a lock file, the next process would otherwise be filled before the crash is known.
- A neighbour may be taken for the successor. If the crashed name returns, it takes its backoffs
  back. Otherwise the neighbour's probe ends the mistake.
- A new leader does not know who replaced whom, so names that it has not seen are not among the two
  executors that a park needs.
- A lone executor with new names is one series, so its poison shard would never be parked. If it
  dies within 1.5 leases, each name therefore counts.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple

from coordinator.core.failures.health.exclusions import Exclusion, Exclusions, Fault
from coordinator.core.model.types import Executor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import STRIKE_TTL_S

CRASHED_MAX: Final = 1024
"""Crashed names that are kept. Each is kept for `STRIKE_TTL_S`, which is twice the longest delay of
a restart in Kubernetes."""


class Place(NamedTuple):
    """What a process has in common with its successor."""

    host: str
    pool: str

    @classmethod
    def of(cls, namespace: NamespaceState, record: Executor) -> Place:
        """The place of a registered executor."""
        return cls(record.profile.host, namespace.pool_of(record))


class _Join(NamedTuple):
    at: float
    executor: str


@dataclass(slots=True)
class _Crashed:
    """The last crash under one name."""

    incarnation: str
    place: Place
    series: str
    heard_at: float
    noticed_at: float
    successor: str | None = None
    """Its own name if it has returned under that."""


@dataclass(slots=True)
class Successions:
    """The recently crashed executors of one namespace, and those that replace them."""

    exclusions: Exclusions = field(default_factory=Exclusions)
    _joined_at: dict[tuple[str, str], float] = field(default_factory=dict)
    """By (executor, incarnation): when this leader first saw each that is registered."""
    _unmatched: dict[Place, list[_Join]] = field(default_factory=dict)
    """The executors that have joined empty under a new name, and have no predecessor yet."""
    _crashed: dict[str, _Crashed] = field(default_factory=dict)
    """By name, oldest first."""
    _predecessors: dict[str, str] = field(default_factory=dict)
    """By successor. Each value is a key of `_crashed`."""

    def __len__(self) -> int:
        return len(self._crashed)

    def series(self, executor: str) -> str:
        """The name under which the executor's crashes are counted."""
        crashed = self._crashed.get(self._predecessors.get(executor, executor))
        return executor if crashed is None else crashed.series

    def has_crashed(self, executor: str) -> bool:
        """Whether this leader remembers a crash under this name, and thus knows its series."""
        return executor in self._crashed

    def latest(self, executor: str) -> str:
        """The name of the last known process of the executor's series, which has its backoffs."""
        for _ in self._crashed:
            crashed = self._crashed.get(executor)
            if crashed is None or crashed.successor is None or crashed.successor == executor:
                break
            executor = crashed.successor
        return executor

    def crash_row(self, executor: str) -> Exclusion | None:
        """The record of crashes of the executor's series, if it has one."""
        return self.exclusions.rows[Fault.CRASHES].get(self.latest(executor))

    def fleet_size(self, namespace: NamespaceState) -> int:
        """The number of workers. A crash loop counts once, however many of its processes run."""
        names = namespace.executors.keys()
        replaced = names & self._predecessors.values()
        down = self.exclusions.active(Fault.CRASHES).keys() - names
        return len(names) - len(replaced) + len(down & self._crashed.keys())

    def place(self, namespace: NamespaceState, executor: str) -> Place | None:
        """Where the executor runs, or is expected to be restarted. None if it has left."""
        if (record := namespace.executors.get(executor)) is not None:
            return Place.of(namespace, record)
        crashed = self._crashed.get(executor)
        return crashed.place if crashed is not None and crashed.successor is None else None

    def joined_at(self, executor: str, incarnation: str) -> float:
        """When this leader first saw an incarnation; minus infinity before its first step."""
        return self._joined_at.get((executor, incarnation), -inf)

    def joined_since(self, place: Place, at: float) -> list[str]:
        """The possible successors of a process that was last heard at that time."""
        joins = self._unmatched.get(place, [])
        return [join.executor for join in joins[_first_since(joins, at) :]]

    def record_joins(
        self, namespace: NamespaceState, joined: Sequence[Executor], now: float
    ) -> None:
        """Record a change of the executors. A new process may have the repair for its backoffs."""
        self._forget_departed(namespace)
        if not joined:
            return
        former_names = {name for name, _ in namespace.closed}
        places = set()
        for record in joined:
            self._joined_at[record.id, record.incarnation] = now
            self._record_return(record.id)
            self.exclusions.record_restart(record.id, record.profile.version, now)
            has_run = record.id in former_names or record.id in self._crashed
            if record.profile.host and not has_run and not namespace.owned(record.id):
                place = Place.of(namespace, record)
                self._unmatched.setdefault(place, []).append(_Join(now, record.id))
                places.add(place)
        # The latest crash goes first. An earlier one may never be replaced.
        for name, crashed in reversed(self._crashed.items()):
            if crashed.place in places:
                self.find_successor(namespace, name, now)

    def record_crash(
        self,
        namespace: NamespaceState,
        record: Executor,
        incarnation: str,
        heard_at: float,
        now: float,
    ) -> bool:
        """Record the crash of an executor's present or superseded incarnation, if it is new."""
        name, known = record.id, self._crashed.get(record.id)
        if known is not None and known.incarnation == incarnation:
            return False
        crashed = _Crashed(
            incarnation, Place.of(namespace, record), self.series(name), heard_at, now
        )
        if incarnation != record.incarnation:
            crashed.successor = name
        self._record_return(name)
        joins = self._unmatched.get(crashed.place, [])
        if (join := _Join(self.joined_at(name, incarnation), name)) in joins:
            joins.remove(join)
        self._crashed.pop(name, None)
        self._crashed[name] = crashed
        if len(self._crashed) > CRASHED_MAX:
            self._forget(namespace, next(iter(self._crashed)))
        return True

    def find_successor(self, namespace: NamespaceState, executor: str, now: float) -> None:
        """Pass a crashed executor's backoffs on to the first one that may have replaced it."""
        crashed = self._crashed[executor]
        joins = self._unmatched.get(crashed.place, [])
        first = _first_since(joins, crashed.heard_at)
        if crashed.successor is not None or first == len(joins):
            return
        successor = joins.pop(first).executor
        crashed.successor, self._predecessors[successor] = successor, executor
        self.exclusions.pass_on(executor, successor)
        if (record := namespace.executors.get(successor)) is not None:
            self.exclusions.record_restart(successor, record.profile.version, now)

    def forget_old(self, namespace: NamespaceState, now: float) -> None:
        """Drop the crashes that are too old to be evidence, or to be followed by a restart."""
        old = takewhile(lambda one: now - one.noticed_at > STRIKE_TTL_S, self._crashed.values())
        for name in [*islice(self._crashed, len([*old]))]:
            self._forget(namespace, name)

    def _record_return(self, executor: str) -> None:
        """If a crashed name is back, whoever was taken for its successor is only a neighbour."""
        if (crashed := self._crashed.get(executor)) is None:
            return
        if crashed.successor is not None and crashed.successor != executor:
            self.exclusions.pass_on(self.latest(executor), executor)
            del self._predecessors[crashed.successor]
        crashed.successor = executor

    def _forget(self, namespace: NamespaceState, executor: str) -> None:
        successor = self._crashed.pop(executor).successor or executor
        if successor != executor:
            del self._predecessors[successor]
        if successor not in namespace.executors and successor not in self._crashed:
            self.exclusions.rows[Fault.CRASHES].pop(successor, None)

    def _forget_departed(self, namespace: NamespaceState) -> None:
        records = namespace.executors
        self._joined_at = {
            (name, incarnation): at
            for (name, incarnation), at in self._joined_at.items()
            if name in records
            and incarnation in (records[name].incarnation, records[name].predecessor)
        }
        present = {(name, at) for (name, _), at in self._joined_at.items()}
        remaining = {
            place: [join for join in joins if (join.executor, join.at) in present]
            for place, joins in self._unmatched.items()
        }
        self._unmatched = {place: joins for place, joins in remaining.items() if joins}


def _first_since(joins: Sequence[_Join], at: float) -> int:
    return bisect_left(joins, at, key=attrgetter("at"))
