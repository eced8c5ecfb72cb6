"""The tables and indexes of one namespace.

`NamespaceState.commit` writes a change set and updates everything derived from it. Validation is
the job of the rules.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Final, Literal
from weakref import WeakSet

from coordinator.core.model.actions import Cordon, Drain, Target, find_covering, targets_of
from coordinator.core.model.drained import DrainedShard, FailureMark
from coordinator.core.model.events import Event, EventRing
from coordinator.core.model.jobs import JobRecords
from coordinator.core.model.load_checkpoint import SavedLoads
from coordinator.core.model.ownership_history import OwnershipHistory, OwnershipRow
from coordinator.core.model.pools import DEFAULT_POOL, PoolMap
from coordinator.core.model.shard import HANDOFF_STATES, UNMARKED, VACANT, Fate, Shard, ShardChange
from coordinator.core.model.types import (
    CloseCause,
    Executor,
    ExecutorStatus,
    Namespace,
    Reservation,
    TargetKind,
)
from coordinator.core.model.wakes import Wake
from coordinator.core.state.assignments import (
    Assignment,
    AssignmentLog,
    assignment_identity,
    build_assignments,
    changed_keys,
)
from coordinator.core.state.changes import ChangeRing, ChangeSet, RouteChange, classify_route_change
from coordinator.core.state.clean_stops import CleanStops
from coordinator.core.state.indexes import KeyOrder, index_add, index_remove
from coordinator.core.state.memory import ShardMemory
from coordinator.core.state.strike_index import StrikeIndex
from coordinator.core.state.table import ShardObserver, ShardsView, Table, merge
from coordinator.core.state.wakes import Wakes

CLOSED_MAX: Final = 4096
"""Closed incarnations to remember: four restarts of 1,000 executors. Older ones are reported as
expired, which makes them rejoin under a new incarnation."""
DEPARTED_MAX: Final = 1024
"""Addresses of closed incarnations to remember: one restart of 1,000 executors."""

ExecutorView = Literal["active", "cordoned", "draining", "drained"]


@dataclass(frozen=True, slots=True)
class NamespaceImage:
    """A namespace's contents in a snapshot. Indexes are rebuilt on load."""

    info: Namespace
    revision: int
    shards: Iterable[Shard]
    executors: tuple[Executor, ...]
    drains: tuple[Drain, ...]
    cordons: tuple[Cordon, ...]
    closed: tuple[tuple[str, str, CloseCause], ...]
    reservations: tuple[Reservation, ...] = ()
    events: tuple[Event, ...] = ()
    forgotten: int = 0
    """The id of the newest dropped event."""
    loads: SavedLoads = field(default_factory=SavedLoads)
    tenures: tuple[OwnershipRow, ...] = ()
    forgotten_ms: int | None = None
    """The time of the newest dropped ownership record."""
    memory: Mapping[str, int] = field(default_factory=dict)
    temporary: tuple[str, ...] = ()
    jobs: Mapping[str, JobRecords] = field(default_factory=dict)
    drained: Mapping[str, DrainedShard] = field(default_factory=dict)
    failure_marks: Mapping[str, FailureMark] = field(default_factory=dict)
    clean_stops: Mapping[str, int] = field(default_factory=dict)
    park_ends: Mapping[str, int] = field(default_factory=dict)
    park_authors: Mapping[str, str] = field(default_factory=dict)
    never_started: Mapping[str, int] = field(default_factory=dict)
    wakes: Iterable[tuple[str, Wake]] = ()
    doubted_revision: int = 0


class NamespaceState:
    """The state of one namespace. Read its attributes directly; write only through `commit`."""

    __slots__ = (
        "_assignment_revisions",
        "_by_target",
        "_incoming",
        "_observers",
        "_owned",
        "_removal_revision",
        "_reserved",
        "_with_ceiling",
        "actions_revision",
        "assignment_log",
        "clean_stops",
        "closed",
        "cordons",
        "departed",
        "drain_targets",
        "drained",
        "drains",
        "ending",
        "events",
        "executors",
        "expiring",
        "failure_marks",
        "imported",
        "in_flight",
        "info",
        "jobs",
        "key_order",
        "memory",
        "misplaced",
        "never_started",
        "park_authors",
        "park_ends",
        "pinned",
        "placeable",
        "pools",
        "reservations",
        "revision",
        "ring",
        "saved_loads",
        "shards",
        "strikes",
        "temporary",
        "tenures",
        "wakes",
    )

    def __init__(self, info: Namespace, revision: int) -> None:  # noqa: PLR0915 - one per table
        self.info = info
        self.revision = revision
        self.shards: Table[Shard] = Table()
        self.executors: dict[str, Executor] = {}
        self.ending: set[str] = set()
        """Executors with a `PendingRemoval`."""
        self.drains: dict[Target, Drain] = {}
        self.drain_targets: dict[int, Target] = {}
        """The targets of the drains that record a result, by `Drain.serial`."""
        self.drained: dict[str, DrainedShard] = {}
        """By key. It may name drains that have ended, and is emptied when the last one ends."""
        self.failure_marks: dict[str, FailureMark] = {}
        """By key, oldest first."""
        self.cordons: dict[Target, Cordon] = {}
        self.actions_revision = revision
        """No drain or cordon began or ended after this revision."""
        self.closed: dict[tuple[str, str], CloseCause] = {}
        self.departed: deque[tuple[str, str]] = deque(maxlen=DEPARTED_MAX)
        """The executor and address of each recently closed incarnation. Not in snapshots."""
        self.reservations: dict[str, Reservation] = {}
        self.placeable: Table[None] = Table()
        """Keys of the vacant shards, except reserved and imported ones."""
        self.imported: dict[str, dict[str, None]] = {}
        """Keys of the vacant shards with an imported owner, by preferred executor."""
        self.in_flight: dict[str, None] = {}
        self.pinned: dict[str, None] = {}
        self.misplaced: dict[str, None] = {}
        """Keys of the pinned shards that their pin's executor does not own."""
        self.expiring: dict[str, int] = {}
        """The expiry times of the pins that have one, by key."""
        self.park_ends: dict[str, int] = {}
        """The expiry times of the parks that have one, by key."""
        self.park_authors: dict[str, str] = {}
        """The operators who have parked shards, by key. An imported park has none."""
        self.temporary: dict[str, None] = {}
        """Keys of the shards that can time out, because a lookup and no operator created them."""
        self.clean_stops = CleanStops()
        self.never_started = CleanStops()
        """The shards whose every assignment has failed to start. Any other end drops the record."""
        self.wakes = Wakes()
        self.strikes = StrikeIndex()
        self.ring = ChangeRing(revision)
        self.assignment_log = AssignmentLog()
        self.events = EventRing()
        self.tenures = OwnershipHistory()
        self.saved_loads = SavedLoads()
        self.memory = ShardMemory()
        self.jobs: dict[str, JobRecords] = {}
        self.pools = PoolMap(info.policy.pools)
        self._by_target: dict[TargetKind, dict[str, dict[str, None]]] = {
            kind: {} for kind in TargetKind
        }
        """The IDs of the executors that each target covers."""
        self._with_ceiling: set[str] = set()
        self._owned: dict[str, dict[str, int]] = {}
        self.key_order = KeyOrder(self._owned)
        self._incoming: dict[str, dict[str, None]] = {}
        self._reserved: dict[str, dict[str, None]] = {}
        self._assignment_revisions: dict[str, int] = {}
        """By executor, in the order of the revisions."""
        self._removal_revision = revision
        """No executor was removed after this revision."""
        self._observers: WeakSet[ShardObserver] = WeakSet()

    def owned(self, executor: str) -> Mapping[str, int]:
        """Return the epochs of the executor's shards by key, including outgoing handoffs."""
        return self._owned.get(executor, {})

    def incoming(self, executor: str) -> Mapping[str, None]:
        """Return the keys of the shards being handed to the executor."""
        return self._incoming.get(executor, {})

    def reserved(self, executor: str) -> Mapping[str, None]:
        """Return the keys of the shards reserved for the executor."""
        return self._reserved.get(executor, {})

    @property
    def reserved_count(self) -> int:
        """The number of reserved shards."""
        return sum(map(len, self._reserved.values()))

    @property
    def unassigned_count(self) -> int:
        """The number of vacant shards, except reserved ones."""
        return len(self.placeable) + sum(map(len, self.imported.values()))

    @property
    def has_owners(self) -> bool:
        """Whether any shard is owned."""
        return bool(self._owned)

    @property
    def has_executors(self) -> bool:
        """Whether any executor is registered, other than those whose removal has begun."""
        return any(not (one.ending and one.evicted) for one in self.executors.values())

    @property
    def has_limits(self) -> bool:
        """Whether any pool or ceiling restricts placement."""
        policy = self.info.policy
        return bool(
            policy.pools
            or policy.max_shards_per_executor
            or policy.max_memory_per_executor
            or self._with_ceiling
        )

    def pool_of(self, executor: Executor) -> str:
        """Return the name of the executor's pool."""
        if not self.pools.pools:
            return DEFAULT_POOL
        return self.pools.of_executor(executor.profile.zone, executor.profile.labels)

    def unsettled(self) -> list[str]:
        """Return the executors that still have reserved shards after their reservation ended."""
        return sorted(self._reserved.keys() - self.reservations.keys())

    def drain_of(self, executor: Executor) -> Drain | None:
        """Return the executor's own drain, or else that of its host or zone."""
        return find_covering(self.drains, executor)

    def drains_with_results(self, executor: str) -> list[Drain]:
        """Return those of the executor's drains that record a result."""
        drains = (self.drains[target] for target in self._draining_targets(executor))
        return [drain for drain in drains if drain.serial]

    def drained_record(self, key: str) -> DrainedShard | None:
        """Return the shard's record if a drain that has moved it is still in effect."""
        record = self.drained.get(key)
        return record if record and any(map(self.drain_targets.get, record.moved_by)) else None

    def cordon_of(self, executor: Executor) -> Cordon | None:
        """Return the executor's own cordon, or else that of its host or zone."""
        return find_covering(self.cordons, executor)

    def return_window_s(self, executor: Executor) -> float:
        """Return how long to reserve a leaving executor's shards, or 0 for no reservation."""
        profile = executor.profile
        if profile.status is not ExecutorStatus.LEAVING or self.drain_of(executor) is not None:
            return 0.0
        return min(profile.back_within_s, self.info.policy.return_window_s)

    def is_draining(self, executor: Executor) -> bool:
        """Whether the executor's shards must move, because it has a drain or leaves for good."""
        if executor.profile.status is ExecutorStatus.LEAVING:
            return self.return_window_s(executor) <= 0.0
        return bool(self.drains) and self.drain_of(executor) is not None

    def accepts(self, executor: Executor) -> bool:
        """Whether the executor can receive shards now. Always false during a claim window."""
        return self.info.window is None and self.is_eligible(executor)

    def is_eligible(self, executor: Executor) -> bool:
        """Whether the executor can receive shards, ignoring the claim window."""
        return (
            executor.predecessor is None
            and not executor.evicted
            and executor.profile.status is not ExecutorStatus.LEAVING
            and (not self.drains or self.drain_of(executor) is None)
            and (not self.cordons or self.cordon_of(executor) is None)
        )

    def status_of(self, executor: Executor) -> ExecutorView:
        """Return the executor's status as the API shows it."""
        if self.is_draining(executor):
            busy = self.owned(executor.id) or self.incoming(executor.id)
            return "draining" if busy else "drained"
        is_leaving = executor.profile.status is ExecutorStatus.LEAVING
        return "cordoned" if is_leaving or self.cordon_of(executor) is not None else "active"

    def covered(self, target: Target) -> list[Executor]:
        """Return the executors that a drain or cordon of `target` applies to, sorted by id."""
        kind, name = target
        return [self.executors[member] for member in sorted(self._by_target[kind].get(name, ()))]

    def locations(self, kind: TargetKind) -> Collection[str]:
        """Return the hosts, or the zones, that have executors."""
        return self._by_target[kind].keys()

    def assignments(
        self, executor: str, incarnation: str, keys: Collection[str] | None = None
    ) -> list[Assignment]:
        """Return an incarnation's assignments, or only those among `keys`, sorted by key.

        The list is empty if the incarnation is unknown, evicted or waiting for its predecessor.
        """
        return [*self.iter_assignments(executor, incarnation, keys)]

    def iter_assignments(
        self, executor: str, incarnation: str, keys: Collection[str] | None
    ) -> Iterator[Assignment]:
        """Like `assignments`, but for reading in slices. Later commits do not affect the result."""
        record = self.executors.get(executor)
        if assignment_identity(record) != (incarnation, None, False):
            return iter(())
        owned, incoming = self.owned(executor), [*self.incoming(executor)]
        if keys is not None:
            owned = {key: owned[key] for key in keys if key in owned}
            incoming = [key for key in incoming if key in keys]
        outgoing = self.shards.get_all(owned.keys() & self.in_flight.keys())
        return build_assignments(dict(owned), outgoing, self.shards.get_all(incoming))

    def assignments_revision(self, executor: str) -> int:
        """Return the revision at which the executor's assignments last changed.

        For an unregistered executor this is the current revision, which ends its long poll.
        """
        return self._assignment_revisions.get(executor, self.revision)

    def reassigned_since(self, revision: int) -> list[str] | None:
        """Return the executors whose `assignments_revision` is above `revision`.

        Returns None if these may include executors that are no longer registered.
        """
        if revision < self._removal_revision:
            return None
        newest_first = reversed(self._assignment_revisions.items())
        return [name for name, _ in takewhile(lambda item: item[1] > revision, newest_first)]

    def overdue_of(self, executor: str) -> list[str]:
        """Return the sorted keys of the executor's shards whose leases are not renewed."""
        if not self.in_flight:  # this runs on every heartbeat
            return []
        return sorted(shard.key for shard in self.outgoing(executor) if shard.overdue)

    def outgoing(self, executor: str) -> list[Shard]:
        """Return the executor's shards that are in a handoff, in no particular order."""
        return self.shards.get_all(self.owned(executor).keys() & self.in_flight.keys())

    def tables(self) -> list[Mapping[str, object]]:
        """Return the potentially large tables, so that they can be freed incrementally."""
        flat = (self.in_flight, self.pinned, self.misplaced, self.expiring, self.temporary)
        nested = (self._owned, self._incoming, self._reserved, self.imported)
        per_executor = (keys for by_executor in nested for keys in by_executor.values())
        strikes = self.strikes.tables()
        return [
            *self.shards.parts,
            *self.placeable.parts,
            self.jobs,
            self.drained,
            self.failure_marks,
            self.clean_stops.epochs,
            self.park_ends,
            self.park_authors,
            self.never_started.epochs,
            *self.wakes.by_key.parts,
            *flat,
            *strikes,
            *per_executor,
        ]

    def add_observer(self, observer: ShardObserver) -> None:
        """Notify the observer before each shard change. Only a weak reference is kept."""
        self._observers.add(observer)

    def commit(self, changes: ChangeSet, revision: int) -> None:
        """Write a change set as `revision`."""
        if changes.info is not None:
            self.info = changes.info
            if self.info.policy.pools != self.pools.pools:
                self.pools = PoolMap(self.info.policy.pools)
        self.load_memory(changes.memory.items())
        self.memory.before_write(self.shards, changes.shards)
        for key, is_temporary in changes.temporary.items():
            if is_temporary:
                self.temporary[key] = None
            else:
                self.temporary.pop(key, None)
        self._commit_closed(changes)
        self.drained.update(changes.drained)
        self._commit_marks(changes.failure_marks)
        if changes.wakes or self.wakes.by_key:
            stops = self.clean_stops.epochs
            self.wakes.follow_shards(changes, revision, self.shards, self.jobs, stops)
        rows = self._commit_shards(changes)
        self._commit_past_runs(changes, rows, revision)
        self._commit_parks(changes, rows)
        affected = changed_keys(rows)
        self.assignment_log.add(revision, affected)
        changed_executors = dict.fromkeys(changes.executors)
        for target in (*changes.drains, *changes.cordons):
            changed_executors.update(dict.fromkeys(e.id for e in self.covered(target)))
        self._commit_executors(changes, dict.fromkeys(affected), revision)
        if changes.drains or changes.cordons:
            self.actions_revision = revision
        self._commit_drains(changes.drains)
        merge(self.cordons, changes.cordons)
        merge(self.reservations, changes.reservations)
        # Deltas omit removed executors. `info` has the lease and the claim window, which routers
        # learn from a response's headers and status.
        if changes.info is not None or any(name in self.executors for name in changed_executors):
            route_change = RouteChange.URGENT
        else:
            route_change = classify_route_change(rows)
        self.ring.add(revision, changes.shards, changed_executors, route_change)
        if changes.events:
            self.events.add(revision, changes.events)
        self.revision = revision

    def _commit_past_runs(self, changes: ChangeSet, rows: list[ShardChange], revision: int) -> None:
        self.clean_stops.commit(changes.clean_stops, rows)
        self.never_started.commit(changes.never_started, rows)
        if changes.clears_clean_stops or self.info.window is not None:
            self.clean_stops.epochs.clear()  # a claim window means that entries may be lost
            self.never_started.epochs.clear()
            self.wakes.doubt_clean_stops(revision)

    def _commit_parks(self, changes: ChangeSet, rows: list[ShardChange]) -> None:
        merge(self.park_ends, changes.park_ends)
        self.park_authors.update(changes.park_authors)
        for key, _, new in rows if self.park_ends or self.park_authors else ():
            if new is None or new.marks.fate is not Fate.PARKED:
                self.park_ends.pop(key, None)
                self.park_authors.pop(key, None)

    def _commit_closed(self, changes: ChangeSet) -> None:
        if changes.clears_closed:
            self.closed.clear()
        for executor, incarnation, cause in changes.closed:
            self.closed[executor, incarnation] = cause
            record = self.executors.get(executor)
            if record and record.incarnation == incarnation and cause is not CloseCause.EVICTED:
                self.departed.append((executor, record.profile.address))
        while len(self.closed) > CLOSED_MAX:
            del self.closed[next(iter(self.closed))]

    def _commit_marks(self, changed: Mapping[str, FailureMark | None]) -> None:
        """Keep the marks in the order of their times."""
        marks = self.failure_marks
        for key, mark in changed.items():
            if mark is not None and marks.get(key, mark).since_ms != mark.since_ms:
                del marks[key]
        merge(marks, changed)

    def _commit_drains(self, drains: Mapping[Target, Drain | None]) -> None:
        for target, drain in drains.items():
            if drain is None:
                self.drain_targets.pop(self.drains.pop(target).serial, None)
                if not self.drain_targets:
                    self.drained.clear()
            else:
                self.drains[target] = drain
                if drain.serial:
                    self.drain_targets[drain.serial] = target

    def _commit_executors(
        self, changes: ChangeSet, affected: dict[str, None], revision: int
    ) -> None:
        for executor, record in changes.executors.items():
            if executor in self.executors:
                self._unindex_executor(self.executors[executor])
            if assignment_identity(record) != assignment_identity(self.executors.get(executor)):
                affected[executor] = None
                self.assignment_log.restart(executor, revision)
            if record is None:
                self.assignment_log.forget(executor)
                self._assignment_revisions.pop(executor, None)
                self._removal_revision = revision
            else:
                self._index_executor(record)
        merge(self.executors, changes.executors)
        for name in affected:
            if name in self.executors:
                self._assignment_revisions.pop(name, None)  # so that it goes to the end
                self._assignment_revisions[name] = revision

    def _index_executor(self, record: Executor) -> None:
        if record.profile.has_ceiling:
            self._with_ceiling.add(record.id)
        if record.ending is not None:
            self.ending.add(record.id)
        for kind, name in targets_of(record):
            index_add(self._by_target[kind], name, record.id)

    def _unindex_executor(self, record: Executor) -> None:
        self._with_ceiling.discard(record.id)
        self.ending.discard(record.id)
        for kind, name in targets_of(record):
            index_remove(self._by_target[kind], name, record.id)

    def _commit_shards(self, changes: ChangeSet) -> list[ShardChange]:
        """Write shards. Each index gets all changes at once, which saves many calls per shard."""
        if not changes.shards:
            return []
        parts = self.shards.parts_of(changes.shards)
        rows = [
            (key, part.get(key), new)
            for part, (key, new) in zip(parts, changes.shards.items(), strict=True)
        ]
        self.key_order.before_write(changes.shards)
        self.tenures.record(rows, changes.at_ms)
        for observer in tuple(self._observers):
            for key, old, new in rows:
                observer.before_change(key, old, new)
        self._unindex([old for _, old, _ in rows if old is not None])
        for part, (key, _, new) in zip(parts, rows, strict=True):
            if new is None:
                self.shards.pop(key, None)
                self.jobs.pop(key, None)
                self.drained.pop(key, None)
                self.failure_marks.pop(key, None)
                self.temporary.pop(key, None)
            else:
                part[key] = new
        self._index([new for _, _, new in rows if new is not None])
        if self.drains:
            self._count_drained(changes, rows)
        return rows

    def _count_drained(self, changes: ChangeSet, rows: Iterable[ShardChange]) -> None:
        drained: Counter[Target] = Counter()
        for _, old, new in rows:
            owner = None if new is None else new.executor
            if old is not None and old.executor not in (None, owner):
                drained.update(self._draining_targets(old.executor))
        for target, count in drained.items():
            # No command both ends a drain and moves shards, so this restores no ended drain.
            drain = changes.drains.get(target) or self.drains[target]
            changes.drains[target] = replace(drain, moved=drain.moved + count)

    def _draining_targets(self, executor: str) -> Iterable[Target]:
        record = self.executors.get(executor)
        targets = ((TargetKind.EXECUTOR, executor),) if record is None else targets_of(record)
        return [target for target in targets if target in self.drains]

    def _index(self, shards: list[Shard]) -> None:
        owned = self._owned
        for shard in shards:
            key, executor = shard.key, shard.executor
            if executor is not None:
                if executor not in owned:
                    owned[executor] = {}
                owned[executor][key] = shard.epoch
            if shard.state is VACANT:
                if shard.previous and (owner := shard.imported_owner):
                    index_add(self.imported, shard.pin or owner, key)
                elif shard.marks.reserved is None:
                    self.placeable[key] = None
            elif shard.state in HANDOFF_STATES:
                self.in_flight[key] = None
        self._index_marks([shard for shard in shards if shard.marks is not UNMARKED])

    def _index_marks(self, shards: list[Shard]) -> None:
        for shard in shards:
            key, marks = shard.key, shard.marks
            if marks.target is not None:
                index_add(self._incoming, marks.target, key)
            if marks.reserved is not None:
                index_add(self._reserved, marks.reserved, key)
            if marks.pin is not None:
                self.pinned[key] = None
                if marks.pin != shard.executor:
                    self.misplaced[key] = None
            if marks.pin_until_ms is not None:
                self.expiring[key] = marks.pin_until_ms
        self.strikes.update(shards, 1)

    def _unindex(self, shards: list[Shard]) -> None:
        for shard in shards:
            key = shard.key
            if shard.executor is not None:
                index_remove(self._owned, shard.executor, key)
            if shard.state is VACANT:
                self.placeable.pop(key, None)
                if shard.previous and (owner := shard.imported_owner):
                    index_remove(self.imported, shard.pin or owner, key)
            elif shard.state in HANDOFF_STATES:
                del self.in_flight[key]
        self._unindex_marks([shard for shard in shards if shard.marks is not UNMARKED])

    def _unindex_marks(self, shards: list[Shard]) -> None:
        for shard in shards:
            key, marks = shard.key, shard.marks
            if marks.target is not None:
                index_remove(self._incoming, marks.target, key)
            if marks.reserved is not None:
                index_remove(self._reserved, marks.reserved, key)
            self.pinned.pop(key, None)
            self.misplaced.pop(key, None)
            self.expiring.pop(key, None)
        self.strikes.update(shards, -1)

    def image(self) -> NamespaceImage:
        """Copy the current state."""
        return self._image(tuple(self.shards.values()), tuple(self.wakes.view()))

    def view(self) -> NamespaceImage:
        """Return an image whose shards are read lazily, so creating it is cheap at any size."""
        shards = ShardsView(self.shards)
        self.add_observer(shards)
        return self._image(shards, self.wakes.view())

    def _image(self, shards: Iterable[Shard], wakes: Iterable[tuple[str, Wake]]) -> NamespaceImage:
        return NamespaceImage(
            info=self.info,
            revision=self.revision,
            shards=shards,
            executors=tuple(self.executors.values()),
            drains=tuple(self.drains.values()),
            cordons=tuple(self.cordons.values()),
            closed=tuple((e, i, cause) for (e, i), cause in self.closed.items()),
            events=self.events.kept(),
            forgotten=self.events.forgotten,
            reservations=tuple(self.reservations.values()),
            loads=self.saved_loads,
            memory=self.memory.frozen(),
            temporary=tuple(self.temporary),
            jobs=self.jobs.copy(),
            drained=self.drained.copy(),
            failure_marks=self.failure_marks.copy(),
            clean_stops=self.clean_stops.epochs.copy(),
            park_ends=self.park_ends.copy(),
            park_authors=self.park_authors.copy(),
            never_started=self.never_started.epochs.copy(),
            wakes=wakes,
            doubted_revision=self.wakes.doubted_revision,
            tenures=self.tenures.kept(),
            forgotten_ms=self.tenures.forgotten_ms,
        )

    @classmethod
    def from_image(cls, image: NamespaceImage) -> NamespaceState:
        """Restore a namespace and rebuild its indexes."""
        state = cls(image.info, image.revision)
        state.events.forgotten, state.saved_loads = image.forgotten, image.loads
        state.tenures.forgotten_ms = image.forgotten_ms
        state.load_records(
            executors=image.executors,
            drains=image.drains,
            cordons=image.cordons,
            closed=image.closed,
            reservations=image.reservations,
            events=image.events,
            tenures=image.tenures,
        )
        state.load_shards(image.shards)
        state.load_memory(image.memory.items())
        state.load_temporary(image.temporary)
        state.jobs.update(image.jobs)
        state.drained.update(image.drained)
        state.failure_marks.update(image.failure_marks)
        state.park_ends.update(image.park_ends)
        state.park_authors.update(image.park_authors)
        state.never_started.epochs.update(image.never_started)
        state.load_wakes(image.wakes)
        state.wakes.doubted_revision = image.doubted_revision
        state.load_clean_stops(image.clean_stops.items())
        return state

    def load_records(
        self,
        *,
        executors: Iterable[Executor] = (),
        drains: Iterable[Drain] = (),
        cordons: Iterable[Cordon] = (),
        closed: Iterable[tuple[str, str, CloseCause]] = (),
        reservations: Iterable[Reservation] = (),
        events: Iterable[Event] = (),
        tenures: Iterable[OwnershipRow] = (),
    ) -> None:
        """Add records other than shards. Use only before the namespace has readers."""
        for record in executors:
            self.executors[record.id] = record
            self._index_executor(record)
            self._assignment_revisions[record.id] = self.revision
            self.assignment_log.restart(record.id, self.revision)
        self._commit_drains({(d.kind, d.target): d for d in drains})
        self.cordons.update(((c.kind, c.target), c) for c in cordons)
        self.closed.update(((e, i), cause) for e, i, cause in closed)
        self.events.load(events)
        self.tenures.load(tenures)
        self.reservations.update((r.executor, r) for r in reservations)

    def load_shards(self, shards: Iterable[Shard]) -> None:
        """Add new shards. Use only before the namespace has readers."""
        added = [*shards]
        for shard in added:
            self.shards[shard.key] = shard
        self._index(added)

    def load_temporary(self, keys: Iterable[str]) -> None:
        """Mark loaded shards as temporary. Use only before the namespace has readers."""
        self.temporary.update((self.shards[key].key, None) for key in keys if key in self.shards)

    def load_clean_stops(self, epochs: Iterable[tuple[str, int]]) -> None:
        """Add the confirmed stops of loaded shards. Use only before the namespace has readers."""
        shards = self.shards
        self.clean_stops.epochs.update((shards[k].key, epoch) for k, epoch in epochs if k in shards)

    def load_wakes(self, wakes: Iterable[tuple[str, Wake]]) -> None:
        """Add wakes, after the shards. Use only before the namespace has readers."""
        self.wakes.load(wakes, self.shards)

    def load_memory(self, sizes: Iterable[tuple[str, int]]) -> None:
        """Set the memory of shards that are already loaded."""
        for key, memory in sizes:
            if (shard := self.shards.get(key)) is not None:
                self.memory.record(shard, memory)
