"""Finds an executor's shards for requests and reports. `ShardRunner` adds and removes them."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, Final

from shard_coordinator.executor.shards.departures import Departures
from shard_coordinator.executor.shards.shard_run import ShardRun
from shard_coordinator.ownership.activity import Rank, Use
from shard_coordinator.ownership.blocks import Block
from shard_coordinator.ownership.chains import admits, rank_of_local_call
from shard_coordinator.ownership.request_counts import LONG_REQUEST_S
from shard_coordinator.ownership.shard import Shard


class ShardLookups:
    """A view of the runner's shards. The runner also adds to `used` and `departures`."""

    def __init__(
        self,
        runs: dict[str, ShardRun],
        *,
        is_assigned: Callable[[str], bool],
        is_exiting: Callable[[], bool],
        clock: Callable[[], float],
    ) -> None:
        self.used: Final[set[str]] = set()  # includes each key in use; any thread adds to it
        self.departures: Final = Departures()
        self._runs: Final = runs
        self._is_assigned: Final = is_assigned
        self._is_exiting: Final = is_exiting
        self._clock: Final = clock

    def owned(self, key: str) -> Shard | None:
        """Return the shard's handle if it has started, may act and admits requests."""
        shard = self._runs.get(key)
        if shard is None or not shard.is_serving:
            return None
        handle = shard.handle
        activity = handle.activity
        if handle.may_act() and not activity.is_closed:
            activity.was_requested = True
            if shard.is_task_finished:
                shard.run_finished_task_again()
            return handle
        activity.touch()  # a caller waits for its stop, which therefore gets an early turn
        return None

    def admitting(self, key: str, rank: Rank | None) -> Shard | None:
        """Like `owned`, for a call of this rank, which a closed shard may admit too."""
        return self.owned(key) or self._admitting_late(key, lambda: rank)

    def admitting_caller(self, key: str) -> Shard | None:
        """Like `admitting`, for a call that the running code makes in this process."""
        return self.owned(key) or self._admitting_late(key, rank_of_local_call)

    def _admitting_late(self, key: str, find_rank: Callable[[], Rank | None]) -> Shard | None:
        """Return a closed shard that still has its state, its lease and work, if it admits a call.

        The rank is found last, because most local calls are for the keys of other executors.
        """
        if (handle := self._with_state(key)) is None:
            return None
        return handle if handle.activity.work() and admits(handle.activity, find_rank()) else None

    def waiting_for_work(self, key: str) -> Shard | None:
        """Return a closed shard for a method that is served `while_stopping`, if work holds it."""
        handle = self._with_state(key)
        if handle is None or handle.activity.finish.at is not None:
            return None
        return handle if any(map(_holds_stop, handle.activity.work())) else None

    def _with_state(self, key: str) -> Shard | None:
        shard = self._runs.get(key)
        return shard.handle if shard and shard.is_serving and shard.handle.may_act() else None

    def may_arrive(self, key: str) -> bool:
        """Whether a request should wait for a shard that takes none at present."""
        shard = self._runs.get(key)
        if self._is_exiting() or (shard is not None and shard.state.is_started):
            return False
        has_just_left = self.departures.is_recent(key, self._clock())
        return not has_just_left or self._is_assigned(key)

    def started(self) -> list[Shard]:
        """Return the handles of the shards that have started and whose stop has not begun."""
        return [s.handle for s in self._runs.values() if s.state.is_started and s.state.is_granted]

    def in_use(self) -> list[Shard]:
        """Like `started`, but only the shards with a request or block in progress."""
        in_use = []
        for key in sorted(self.used.copy()):
            self.used.remove(key)  # first, so that no request begins unseen
            shard = self._runs.get(key)
            if shard is not None and shard.handle.activity.requests():
                self.used.add(key)
                if shard.state.is_started and shard.state.is_granted:
                    in_use.append(shard.handle)
        return in_use

    def granted(self) -> list[Shard]:
        """Like `started`, but with the shards whose start is in progress."""
        return [s.handle for s in self._runs.values() if s.state.is_granted]

    def holds(self, handle: Shard) -> bool:
        """Whether this run of the shard has neither failed to start nor finished stopping."""
        shard = self._runs.get(handle.key)
        return shard is not None and shard.handle is handle

    def is_started(self, handle: Shard) -> bool:
        """Whether this run of the shard has completed its start and still may act."""
        return self.holds(handle) and self._runs[handle.key].state.is_started and handle.may_act()

    def work_ages(self, now: float) -> dict[str, float]:
        """Return the age in seconds of the oldest running work of each shard that has any."""
        work = {shard.key: shard.activity.work() for shard in self.in_use()}
        return {key: max(0.0, now - min(began.values())) for key, began in work.items() if began}

    def long_requests(self, now: float) -> Iterator[tuple[str, float]]:
        """Yield the key and the age of each long request without a response, but of no poll."""
        for shard in self.in_use():
            for use, began_at in shard.activity.work().items():
                is_long = now - began_at >= LONG_REQUEST_S and use.is_unanswered
                if is_long and (age_s := use.latency_s(now - began_at)) is not None:
                    yield shard.key, age_s

    def stream_count(self) -> int:
        """Return the number of open streams."""
        return sum(use.is_stream for shard in self.in_use() for use in shard.activity.requests())

    def key_of_task(self, task: asyncio.Task[Any]) -> str | None:
        """Return the key of the shard whose run has the task. Thread-safe."""
        return next((key for key, one in self._runs.copy().items() if one.has_task(task)), None)


def _holds_stop(use: Use) -> bool:
    """Such calls, their blocks and their saves must not keep a shard open for each other."""
    around = use.enclosing if isinstance(use, Block) else []
    return not (use.is_unsaved or any(one.runs_while_stopping for one in (use, *around)))
