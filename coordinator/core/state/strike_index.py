"""An index of the shards with recorded crashes or failed starts (strikes); see `poison`.

It is updated on each change, because scanning 100,000 such shards in every leader step takes longer
than the election timeout.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping
from itertools import groupby
from operator import attrgetter
from typing import Final

from coordinator.core.model.shard import Cause, Fate, Shard, ShardState, StrikeKind
from coordinator.core.state.indexes import index_add, index_remove

LISTED_CRASHES_MIN: Final = 2
"""Shards with fewer crashes are counted but not listed. No poison threshold is lower."""


def crashes_of(shard: Shard) -> int:
    """Return the number of crashes among a shard's strikes."""
    strikes = shard.marks.strikes
    return sum(strike.kind is StrikeKind.CRASH for strike in strikes) if strikes else 0


def crashed_executors(shard: Shard) -> list[str]:
    """Return the executor of each crash among a shard's strikes."""
    return [strike.executor for strike in shard.strikes if strike.kind is StrikeKind.CRASH]


class StrikeIndex:
    """The keys of the shards with strikes. All queries cover only these shards."""

    __slots__ = (
        "_crash_counts",
        "_crashes",
        "_keys",
        "_keys_by_crashes",
        "_owned",
        "_strike_counts",
        "_waiting_crash_counts",
        "auto_parked",
        "failed",
        "parked",
        "parked_after_crashes",
    )

    def __init__(self) -> None:
        self._keys: dict[str, None] = {}
        self._owned: dict[str, dict[str, None]] = {}
        self._crashes: Counter[tuple[str, int]] = Counter()
        self._keys_by_crashes: dict[int, dict[str, None]] = {}
        self._crash_counts: Counter[int] = Counter()
        self._waiting_crash_counts: Counter[int] = Counter()
        self._strike_counts: Counter[int] = Counter()
        self.failed: dict[str, int] = {}
        """The epochs of the shards that are unassigned after a failed start, by key."""
        self.auto_parked: dict[str, None] = {}
        """The shards that the leader parked."""
        self.parked = 0
        """The number of parked shards."""
        self.parked_after_crashes: dict[str, None] = {}
        """Those that have crashes, whoever parked them."""

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[str]:
        return iter(self._keys)

    def __contains__(self, key: object) -> bool:
        return key in self._keys

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, StrikeIndex):
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in self.__slots__)

    __hash__ = None  # type: ignore[assignment]

    def owned(self, executor: str) -> Mapping[str, None]:
        """Return the keys that the executor owns."""
        return self._owned.get(executor, {})

    def with_crashes(self, crashes: int) -> Mapping[str, None]:
        """Return the keys with exactly this many crashes, which must be at least two."""
        return self._keys_by_crashes.get(crashes, {})

    def at_least(self, crashes: int) -> int:
        """Count the shards in service with at least this many crashes."""
        return sum(count for strikes, count in self._crash_counts.items() if strikes >= crashes)

    def suspected(self, threshold: int) -> int:
        """Count the shards in service whose crashes or failed starts reach the threshold."""
        return sum(count for strikes, count in self._strike_counts.items() if strikes >= threshold)

    @property
    def waiting(self) -> int:
        """The number of unassigned shards."""
        return self._waiting_crash_counts.total()

    @property
    def most_waiting(self) -> int:
        """The highest crash count of an unassigned shard."""
        return max(self._waiting_crash_counts, default=0)

    @property
    def crashes(self) -> int:
        """The number of distinct crashes."""
        return len(self._crashes)

    def crashes_by_executor(self) -> Counter[str]:
        """Count the distinct crashes of each executor."""
        return Counter(executor for executor, _ in self._crashes)

    def tables(self) -> list[Mapping[str, object]]:
        """Return the potentially large tables, so that they can be freed incrementally."""
        return [self._keys, self.failed, *self._owned.values(), *self._keys_by_crashes.values()]

    def update(self, shards: Iterable[Shard], sign: int) -> None:
        """Add records (`sign` 1), or remove ones that were added earlier (-1)."""
        for (marks, _, _), alike in groupby(shards, attrgetter("marks", "state", "cause")):
            if marks.strikes:
                self._count([*alike], sign)

    def _count(self, shards: list[Shard], sign: int) -> None:
        """Count shards with equal marks, state and cause, such as those of one crash."""
        first, keys, delta = shards[0], [shard.key for shard in shards], sign * len(shards)
        marks, crashes = first.marks, 0
        _update_keys(self._keys, keys, sign)
        for strike in marks.strikes:
            if strike.kind is StrikeKind.CRASH:
                crashes += 1
                _update_count(self._crashes, (strike.executor, strike.at_ms), delta)
        is_waiting = first.state is ShardState.VACANT and marks.reserved is None
        if is_waiting:
            _update_count(self._waiting_crash_counts, crashes, delta)
        if marks.fate is None:
            _update_count(self._crash_counts, crashes, delta)
            _update_count(self._strike_counts, max(crashes, len(marks.strikes) - crashes), delta)
        elif marks.fate is Fate.PARKED:
            self.parked += delta
            if crashes:
                _update_keys(self.parked_after_crashes, keys, sign)
            if first.is_auto_parked:
                _update_keys(self.auto_parked, keys, sign)
        for shard in shards:
            if shard.executor is not None:
                (index_add if sign > 0 else index_remove)(self._owned, shard.executor, shard.key)
            if crashes >= LISTED_CRASHES_MIN:
                (index_add if sign > 0 else index_remove)(self._keys_by_crashes, crashes, shard.key)
        if is_waiting and first.cause is Cause.FAILED:
            self._update_failed(shards, sign)

    def _update_failed(self, shards: Iterable[Shard], sign: int) -> None:
        for shard in shards:
            if sign > 0:
                self.failed[shard.key] = shard.epoch
            else:
                del self.failed[shard.key]


def _update_keys(index: dict[str, None], keys: list[str], sign: int) -> None:
    if sign > 0:
        index.update(dict.fromkeys(keys))
    else:
        for key in keys:
            del index[key]


def _update_count[Name: Hashable](counts: Counter[Name], name: Name, delta: int) -> None:
    count = counts[name] + delta
    if count:
        counts[name] = count
    else:
        del counts[name]
