"""The wakes of one namespace, and the order in which its sleeping keys are due.

Many rules create or delete shards. Every commit passes through `Wakes.follow_shards` instead, which
moves a key's job records and clean stop into its wake, and back when it wakes. Nothing that visits
the tables of running shards thus pays for the sleeping keys.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import islice, takewhile
from weakref import WeakSet

from coordinator.core.model.jobs import JobRecords
from coordinator.core.model.shard import Fate, Shard
from coordinator.core.model.wake_transitions import WakeEvent, after
from coordinator.core.model.wakes import Wake
from coordinator.core.state.changes import ChangeSet
from coordinator.core.state.table import PARTS, Table, part_of
from coordinator.core.state.time_order import TimeOrder


class WakesView(Iterable[tuple[str, Wake]]):
    """The wakes at the view's creation, in the same order on every node. It is read once.

    Copying a million records would pause the node. The view saves only those that change before
    it has read their partition.
    """

    __slots__ = ("__weakref__", "_before", "_table")

    def __init__(self, table: Table[Wake]) -> None:
        self._table = table
        self._before: dict[int, dict[str, Wake | None]] = {part: {} for part in range(PARTS)}

    def before_change(self, key: str, old: Wake | None) -> None:
        """Save the old record, unless its partition has been read."""
        if (before := self._before.get(part_of(key))) is not None:
            before.setdefault(key, old)

    def __iter__(self) -> Iterator[tuple[str, Wake]]:
        for part in range(PARTS):
            records = self._table.parts[part] | self._before.pop(part)
            yield from ((key, wake) for key in sorted(records) if (wake := records[key]))


class Wakes:
    """Read the attributes directly; write only through the methods."""

    __slots__ = ("_clean_revision", "_views", "asleep", "by_key", "doubted_revision")

    def __init__(self) -> None:
        self.by_key: Table[Wake] = Table()
        self.asleep = TimeOrder()
        """The keys that have a wake and no shard."""
        self.doubted_revision = 0
        """The stops of keys that fell asleep until then no longer count as clean."""
        self._clean_revision = 0  # no record has a higher one
        self._views: WeakSet[WakesView] = WeakSet()

    @property
    def has_clean(self) -> bool:
        """Whether a sleeping key may count as stopped cleanly. Nodes can differ in this."""
        return bool(self.asleep) and self._clean_revision > self.doubted_revision

    @property
    def asleep_count(self) -> int:
        """The number of sleeping keys."""
        return len(self.asleep)

    @property
    def next_ms(self) -> int | None:
        """The earliest time of a sleeping key."""
        return next((at_ms for at_ms, _ in self.asleep.starting_at()), None)

    def due(self, at_ms: int, count: int) -> list[str]:
        """Return up to `count` sleeping keys whose time has come, the earliest first."""
        entries = takewhile(lambda entry: entry[0] <= at_ms, self.asleep.starting_at())
        return [key for _, key in islice(entries, max(0, count))]

    def view(self) -> Iterable[tuple[str, Wake]]:
        """Return the current records, for reading once, in slices."""
        if not self.by_key:
            return ()
        view = WakesView(self.by_key)
        self._views.add(view)
        return view

    def doubt_clean_stops(self, revision: int) -> None:
        """Forget which of the sleeping keys have stopped cleanly."""
        if self.asleep:
            self.doubted_revision = revision

    def follow_shards(
        self,
        changes: ChangeSet,
        revision: int,
        shards: Mapping[str, Shard],
        jobs: dict[str, JobRecords],
        clean_stops: Mapping[str, int],
    ) -> None:
        """Commit the wakes of a change set, before its shards are written."""
        wakes = dict(changes.wakes)
        for key, new in changes.shards.items():
            if (wake := wakes.get(key, self.by_key.get(key))) is None:
                continue
            old = shards.get(key)
            if new is None:
                stopped_epoch = changes.clean_stops.get(key, clean_stops.get(key))
                is_clean = old is not None and stopped_epoch == old.epoch
                left = Wake(
                    None, clean_revision=revision if is_clean else 0, jobs=jobs.get(key, ())
                )
                wakes[key] = after(WakeEvent.SHARD_DELETED, wake, has_shard=True, given=left)
            elif old is None:
                if wake.jobs:
                    jobs.setdefault(key, wake.jobs)
                if wake.clean_revision > self.doubted_revision:
                    changes.clean_stops.setdefault(key, 0)  # it precedes any first assignment
                wakes[key] = after(WakeEvent.SHARD_CREATED, wake, has_shard=False)
            elif not wake.is_final and new.fate is not Fate.RETIRED:
                wakes[key] = after(WakeEvent.END_UNDONE, wake, has_shard=True)
        for key, wake in wakes.items():
            self._remove(key, is_asleep=key not in shards)
            if wake is not None:
                self._add(key, wake, is_asleep=changes.shards.get(key, shards.get(key)) is None)

    def load(self, wakes: Iterable[tuple[str, Wake]], shards: Container[str]) -> None:
        """Add stored wakes, once the keys' shards are loaded."""
        for key, wake in wakes:
            self._remove(key, is_asleep=key not in shards)  # a malformed snapshot may repeat it
            self._add(key, wake, is_asleep=key not in shards)

    def _remove(self, key: str, *, is_asleep: bool) -> None:
        old = self.by_key.pop(key, None)
        for view in self._views or ():  # iterating over a weak set is slow, even if it is empty
            view.before_change(key, old)
        if old is not None and is_asleep:
            self.asleep.remove(old.at_ms or 0, key)

    def _add(self, key: str, wake: Wake, *, is_asleep: bool) -> None:
        self.by_key[key] = wake
        self._clean_revision = max(self._clean_revision, wake.clean_revision)
        if is_asleep:
            self.asleep.add(wake.at_ms or 0, key)
