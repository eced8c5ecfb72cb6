"""Limits the total work that a node spends on large responses to long polls.

After a failure, many clients are far behind at once. Slicing each response is not enough then: a
hundred responses would still run a hundred slices in one iteration of the event loop. So they all
share one budget per iteration, and one per second. Heartbeats and Raft messages need no budget, and
are read between any two iterations.

Work is counted in *rows*. A row is one shard in a response, and takes about 2 microseconds.
"""

import asyncio
import heapq
import math
from itertools import count
from typing import Final, Literal

FREE_ROWS: Final = 128
"""Work up to this size never waits. It costs about as much as waiting would."""
ITERATION_ROWS: Final = 5_000
"""No further work begins in an iteration that has done this much."""
ROWS_PER_S: Final = 250_000
"""The lasting rate: about half of the event loop's time."""
BURST_S: Final = 4.0
"""How long an unused rate is saved up, so that one table of a million shards is not slowed."""

Work = Literal["assignments", "events", "routes", "sending"]


class ResponsePacer:
    """The budget of one node.

    Work waits in a separate queue for each kind and size class, and all queues get equal shares.
    A failover's assignments and deltas therefore do not wait for all requests for whole tables.
    """

    def __init__(self) -> None:
        self._rows = 0
        """Rows begun in this iteration."""
        self._is_pausing = False
        self._paid_at = -math.inf
        """When the rate will have covered the work so far."""
        self._waiting: list[tuple[int, int, int, asyncio.Future[None]]] = []
        """A heap of all queues: position, order of arrival, rows, and the waiter."""
        self._arrivals = count()
        self._position = 0
        """The position of the work that began last."""
        self._queue_ends: dict[tuple[Work, int], int] = {}

    def take(self, rows: int) -> bool:
        """Return whether this much work may run now. If so, it is counted."""
        if rows <= FREE_ROWS:
            return True
        if self._is_pausing or self._rows >= ITERATION_ROWS:
            return False
        self._count(rows)
        return True

    async def wait(self, work: Work, rows: int) -> None:
        """Return when this much work may run. It suspends only if the budget is used up."""
        if self.take(rows):
            return
        queue = work, size_class(rows)
        position = max(self._position, self._queue_ends.get(queue, 0)) + rows
        self._queue_ends[queue] = position
        waiter = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (position, next(self._arrivals), rows, waiter))
        await waiter

    def _count(self, rows: int) -> None:
        if not self._rows:
            asyncio.get_running_loop().call_soon(self._end_iteration)
        self._rows += rows

    def _end_iteration(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._paid_at = max(self._paid_at, now - BURST_S) + self._rows / ROWS_PER_S
        self._rows = 0
        if self._paid_at > now:
            self._is_pausing = True
            loop.call_at(self._paid_at, self._resume)
        else:
            self._resume()

    def _resume(self) -> None:
        self._is_pausing = False
        while self._waiting and self._rows < ITERATION_ROWS:
            self._position, _, rows, waiter = heapq.heappop(self._waiting)
            if not waiter.cancelled():
                waiter.set_result(None)
                self._count(rows)


def size_class(size: int) -> int:
    """Return a number that sizes share only if they differ by less than a factor of four."""
    return size.bit_length() // 2
