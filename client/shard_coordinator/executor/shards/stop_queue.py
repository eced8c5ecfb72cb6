"""Decides when each stop begins, whether it is for a handoff, a retirement or an exit."""

import bisect
import itertools
import math
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from shard_coordinator.executor.runs.threads import thread_of
from shard_coordinator.ownership.shard import Shard

RELEASE_TIMEOUT_S: Final = 30.0  # the policy's default, for nodes that do not report theirs

_Rank = tuple[bool, float, float]
_Place = tuple[_Rank, int, Shard]  # the number keeps equal ranks in the order of arrival


class StopQueue:
    """Limits concurrent stops.

    Shards that the coordinator waits for go first, in the order of its requests. Otherwise the
    most recently used shard goes first. Those that have only refused requests go last, because they
    probably have nothing to save. A stop no longer delays others once it has hung, or only waits
    for threads.
    """

    def __init__(self, slots: int) -> None:
        self.release_timeout_s = RELEASE_TIMEOUT_S
        self._slots: Final = slots
        self._hurried_s = math.inf
        self._waiting: Final[dict[str, Shard]] = {}
        self._requested_at: Final[dict[Shard, float]] = {}
        # The stops that wait for a turn, and not for their work.
        self._places: Final[dict[Shard, _Place]] = {}
        self._order: Final[list[_Place]] = []
        self._numbers: Final = itertools.count()
        self._began_at: Final[dict[Shard, float]] = {}
        self._finished: dict[str, None] = {}  # since the last report

    @property
    def keys(self) -> Collection[str]:
        """A live view of the keys whose stop has not begun."""
        return self._waiting.keys()

    @property
    def is_empty(self) -> bool:
        """Whether no stop is queued or in progress."""
        return not (self._waiting or self._began_at)

    def report(self, others: Iterable[Shard], now: float) -> list[str]:
        """Return the keys of the stops that have not hung, in order, with `others` as if queued.

        A finished stop is included once more, because its acknowledgement may be on its way. A stop
        whose store is retrying its saves has not hung.
        """
        keys, self._finished = [*self._finished], {}
        keys += [shard.key for shard in self._began_at if not self._has_hung(shard, now)]
        waiting = dict.fromkeys((*self._waiting.values(), *others))
        return keys + [shard.key for shard in sorted(waiting, key=self._rank)]

    def hung(self, now: float) -> list[Shard]:
        """Return the shards whose stop has outlasted the release timeout."""
        return [shard for shard in self._began_at if self._has_hung(shard, now)]

    def is_working(self, now: float) -> bool:
        """Whether a stop is queued, or is in progress and neither has hung nor waits for a job."""
        return bool(self._waiting) or not all(
            self._has_hung(shard, now) or shard.activity.thread_wait.is_for_job
            for shard in self._began_at
        )

    def _has_hung(self, shard: Shard, now: float) -> bool:
        return now - self._began_at[shard] >= self.release_timeout_s and not shard.activity.saves

    def add(self, shard: Shard, now: float, *, is_requested: bool) -> None:
        """Queue a stop, or update a queued one. It gets no turn until `line_up`."""
        self._waiting[shard.key] = shard
        if is_requested:
            self._requested_at.setdefault(shard, now)

    def hurry(self, hung_after_s: float) -> None:
        """Go by recent use alone, and wait less for hung stops, because time is running out."""
        self._hurried_s = hung_after_s
        for shard in list(self._places):
            self.line_up(shard)

    def close(self) -> None:
        """Drop the stops that have not begun."""
        self._waiting.clear()
        self._places.clear()
        self._requested_at.clear()
        self._order.clear()

    def defer(self, shard: Shard) -> None:
        """Give a queued stop no turn until `line_up`."""
        if (place := self._places.pop(shard, None)) is not None:
            del self._order[bisect.bisect_left(self._order, place)]

    def line_up(self, shard: Shard) -> None:
        """Let a queued stop wait for a turn, at the place that its rank gives it now."""
        rank, place = self._rank(shard), self._places.get(shard)
        if place is None or place[0] != rank:
            self.defer(shard)
            self._places[shard] = (rank, next(self._numbers), shard)
            bisect.insort(self._order, self._places[shard])

    def due(self, now: float) -> list[Shard]:
        """Return the shards whose turn it is."""
        return [*self._fitting((shard for _, _, shard in self._order), (), now)]

    def remove(self, shard: Shard) -> None:
        """Drop a queued stop."""
        del self._waiting[shard.key]
        self._requested_at.pop(shard, None)
        self.defer(shard)

    def take(self, shard: Shard, now: float) -> None:
        """Record that a queued stop begins."""
        self.remove(shard)
        self._began_at[shard] = now

    def finish(self, shard: Shard) -> None:
        """Record the end of a stop."""
        del self._began_at[shard]
        self._finished[shard.key] = None

    def with_room(self, shards: Iterable[Shard], ahead: Iterable[Shard], now: float) -> list[Shard]:
        """Return those of `shards` that could stop at once, beside the queued ones and `ahead`."""
        unqueued = [shard for shard in ahead if shard.key not in self._waiting]
        return [*self._fitting(shards, [*unqueued, *self._places], now)]

    def _rank(self, shard: Shard) -> _Rank:
        is_hurried = self._hurried_s < math.inf
        turn = 0.0 if is_hurried else self._requested_at.get(shard, math.inf)
        return bool(shard.activity.has_only_refused), turn, -shard.activity.used_at

    def _fitting(
        self, shards: Iterable[Shard], ahead: Collection[Shard], now: float
    ) -> Iterator[Shard]:
        """Yield shards for the free slots, skipping those whose thread is in use."""
        hung_after_s = min(self.release_timeout_s, self._hurried_s)
        active = [
            shard
            for shard, at in self._began_at.items()
            if now - at < hung_after_s and not shard.activity.thread_wait.is_only_waiting
        ]
        for needed in filter(None, map(thread_of, self._began_at)):
            needed.mark_if_hung(hung_after_s)
        if (free := self._slots - len(active) - len(ahead)) <= 0:
            return
        taken = {thread_of(shard) for shard in (*active, *ahead)}
        for shard in shards:
            if (thread := thread_of(shard)) is not None:
                thread.mark_if_hung(hung_after_s)
                if not thread.is_hung and (thread.is_busy or thread in taken):
                    continue
                taken.add(thread)
            yield shard
            if not (free := free - 1):
                return
