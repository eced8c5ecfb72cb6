"""Lets keys call each other while their shards stop.

A stop closes its shard to new requests, and waits for the running work. That work may wait for a
call to the same shard, or to another closed one whose work waits for this one. Both would wait
until the time limit, and then be cancelled halfway. But to admit every call from running work would
keep a busy shard from ever stopping.

So work that waits for a call has a *rank*: the Unix time at which the first work of its chain first
called, and then its negative depth in that chain. A call ranks below the work that waits for it. A
closed shard admits a call that ranks below some of its own work. Work thus waits only for work of a
lower rank, which excludes a cycle, even if clocks differ. And nothing enters at the shard's highest
rank, so that rank keeps falling.

A call that no work waits for has no rank. Otherwise a handler that sends its own key the next step,
and does not await that, would be a chain without an end. asyncio knows which tasks await another,
also through `gather`, `wait` and task groups. Its public call graph lists a task once for each
path, so a call becomes slow if over 20 layers of tasks each await several of the layer before.
"""

import asyncio
import contextvars
import time
from typing import Final

from shard_coordinator.ownership.activity import Activity, Use, current_task
from shard_coordinator.ownership.work import Work

type Rank = tuple[float, int]

blocked_work: Final = contextvars.ContextVar[tuple[Work, ...]]("blocked_work", default=())
"""The work of a thread that waits for the running code, which the blocking classes have started."""


class Caller:
    """The running code, and the work around it, which may begin to wait for it at any time."""

    __slots__ = ("_around", "_blocked", "_task")

    def __init__(self, around: tuple[Work, ...]) -> None:
        self._around: Final = around
        self._blocked: Final = blocked_work.get()
        self._task: Final = current_task()

    def rank_of_call(self) -> Rank | None:
        """Rank the work that waits for this code, and return the rank of a call that it makes."""
        rank: Rank | None = None
        for work in self._around:
            use = work.use
            if use is not None and use.is_work and work.activity.is_open(use) and self._holds(work):
                if use.rank is None:
                    use.rank = rank or (time.time(), 0)
                began_at, level = use.rank
                rank = began_at, level - 1
        return rank

    def _holds(self, work: Work) -> bool:
        """Whether the work waits for this code. It is taken to wait for its threads."""
        if self._task is None or self._task is work.task or work in self._blocked:
            return True
        try:
            graphs = [asyncio.capture_call_graph(self._task, limit=0)]
        except RecursionError:  # as in a long queue of tasks that each await the one before
            return False
        while graphs:
            if (graph := graphs.pop()) is not None:
                if graph.future is work.task:
                    return True
                graphs += graph.awaited_by
        return False


def admits(activity: Activity, call: Rank | None) -> bool:
    """Whether a closed shard admits the call. After `Shard.finish`, it is for the next run."""
    if call is None or activity.finished_at is not None:
        return False
    ranks = (use.rank for use in activity.work() if isinstance(use, Use))
    return any(rank is not None and call < rank for rank in ranks)
