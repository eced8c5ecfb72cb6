"""The batches of one `call_many` that wait for one destination.

A batch's keys are checked against the routing table when its turn comes. A frozen owner holds all
senders until the deadline, so the batches behind them would get no turn, although their shards have
failed over. A queue that has not moved for a second therefore has its batches reviewed in place.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from itertools import chain, islice
from typing import Final

REQUESTS_MAX: Final = 4  # to one owner, or to the coordinator
_STALL_S: Final = 1.0


class BatchQueue[V]:
    """Passes each batch to `request`, a few at a time.

    `review` may take keys out of a batch that still waits. It is repeated only after the result of
    `version` has changed, because a large call has many keys to check.
    """

    def __init__(
        self,
        tasks: asyncio.TaskGroup,
        request: Callable[[dict[str, V]], Awaitable[None]],
        review: Callable[[dict[str, V]], None] | None = None,
        version: Callable[[], object] = lambda: None,
    ) -> None:
        self._tasks: Final = tasks
        self._request: Final = request
        self._review: Final = review
        self._version: Final = version
        self._batches: Final[deque[dict[str, V]]] = deque()
        self._running: Final[dict[int, dict[str, V]]] = {}  # by their turn
        self._senders = 0
        self._turns = 0
        self._watcher: asyncio.Task[None] | None = None

    def add(self, items: dict[str, V], size: int) -> None:
        """Queue the items in batches of that size. The queue may keep and change the dictionary."""
        batches = self._batches
        if not batches and len(items) <= size:
            batches.append(items)
        else:
            rest = iter(items.items())
            if batches:
                batches[-1].update(islice(rest, max(0, size - len(batches[-1]))))
            while batch := dict(islice(rest, size)):
                batches.append(batch)
        free = REQUESTS_MAX - self._senders
        for _ in range(min(len(batches), free)):
            self._senders += 1
            self._tasks.create_task(self._send())
        if len(batches) > free and self._review is not None and self._watcher is None:
            self._watcher = self._tasks.create_task(self._watch(self._review))

    def running_keys(self) -> Iterator[str]:
        """Return the keys of the batches that have a sender."""
        return chain.from_iterable(self._running.values())

    async def _send(self) -> None:
        while self._batches:
            turn = self._turns = self._turns + 1
            self._running[turn] = self._batches.popleft()
            await self._request(self._running[turn])
            del self._running[turn]
            if self._batches:
                await asyncio.sleep(0)  # a request need not wait, and the loop has other work
        self._senders -= 1
        if self._watcher is not None:
            self._watcher.cancel()
            self._watcher = None

    async def _watch(self, review: Callable[[dict[str, V]], None]) -> None:
        reviewed: object = None
        while True:
            turns = self._turns
            await asyncio.sleep(_STALL_S)
            if self._turns != turns or reviewed == (state := (turns, self._version())):
                continue
            reviewed = state
            for batch in list(self._batches):
                if self._turns != turns:  # this batch may have been sent, and must not be changed
                    break
                review(batch)
                await asyncio.sleep(0)
