"""Decides when each request and WebSocket message begins, if they keep the event loop busy.

A backlog would otherwise run in one iteration of the loop. That would delay every other key, and
the heartbeats until the lease is lost. So requests begin only during a *slice*. A full slice is
followed by a *gap*, in which the loop accepts and forwards new requests. Those would otherwise
wait in the kernel, behind a backlog that is not theirs.

Waiting requests begin in *rounds*. A round has about one slice's worth of each shard's requests,
and at least one, in their order of arrival. A hot key thus delays only itself. One request per
shard and round would be simpler, but it also reorders the light requests of a worker that is just
busy, which nearly doubles the p99 latency.

A handler may compute only after an `await`, as it does inside Starlette's `BaseHTTPMiddleware`. The
clock shows that too late. So a slice is also full when the requests that have begun in it should
fill it, by the time that their shards have recently taken per request.
"""

import asyncio
import itertools
import math
import time
from collections import deque
from dataclasses import dataclass
from typing import Final

from shard_coordinator.load import LoadRecorder
from shard_coordinator.shard import Shard

_SLICE_S: Final = 0.02
# A gap ends after so many iterations without a new request. uvloop accepts one connection in each,
# and a request takes several more to reach the middleware.
_QUIET_ITERATIONS: Final = 8
_WAKE_MAX: Final = 256  # in one iteration, because those that miss the slice must wait again


@dataclass(slots=True)
class _Waiter:
    number: int
    follows_key: bool
    turn: asyncio.Future[bool]
    """False if it leaves without a turn, because its shard admits no requests."""
    expected_s: float = 0.0


class Turns:
    """The requests and messages of one worker that wait for its event loop.

    Those of `Sticky` sessions have no shard, and keep their order of arrival.
    """

    def __init__(self, recorder: LoadRecorder) -> None:
        self.has_new_request = False
        """Set for each request from the server, which prolongs a gap."""
        self.upload_waited_at = -math.inf
        """When the backlog of a WebSocket's upload last waited here, on the lease clock."""
        self._loop_time: Final = recorder._threads.loop_time  # noqa: SLF001 - part of the kit
        self._numbers: Final = itertools.count()
        self._queues: Final[dict[Shard | None, deque[_Waiter]]] = {}  # for later rounds
        self._backlogged: set[Shard | None] = set()  # the last round did not empty their queues
        self._round: Final = deque[_Waiter]()
        self._missed: Final[list[_Waiter]] = []  # they were woken after the end of the slice
        self._slice_ends_at = -math.inf
        self._expected_s = 0.0  # of the requests in this slice
        self._is_slice_unused = False
        self._last_shard: Shard | None = None  # whose waiter began last
        self._is_queueing = False  # in a round or a gap
        self._is_step_due = False

    def try_request(self, shard: Shard | None) -> bool:
        """Return whether a request begins now. Otherwise it must `wait`."""
        return not self._is_queueing and self._try_begin(shard)

    def try_message(self, shard: Shard | None) -> bool:
        """Like `try_request`, but a socket that has its turn goes on until the slice is full.

        Only one of its messages can wait here. With one message in each round, a socket with many
        light ones would fall behind beside a key with heavy ones.
        """
        if self._is_queueing and (shard is not self._last_shard or shard in self._queues):
            return False
        return self._try_begin(shard)

    def _try_begin(self, shard: Shard | None) -> bool:
        if self._is_slice_full():
            if self._is_step_due:
                return False
            self._begin_slice()
            self._schedule_step()
        if shard is not None:
            self._expected_s += self._loop_time().begin_request((shard.namespace, shard.key))
        return True

    async def wait(self, shard: Shard | None, *, follows_key: bool = False) -> bool:
        """Wait for a turn. With `follows_key`, return False once the shard admits no requests."""
        loop = asyncio.get_running_loop()
        waiter = _Waiter(next(self._numbers), follows_key, loop.create_future())
        self._queues.setdefault(shard, deque()).append(waiter)
        self._is_queueing = True
        self._schedule_step()
        while await waiter.turn:
            now = time.monotonic()
            if self._is_slice_unused:  # other tasks must not use it up before any request begins
                self._is_slice_unused, self._slice_ends_at = False, now + _SLICE_S
            if now < self._slice_ends_at:
                self._last_shard = shard
                if shard is not None:
                    self._loop_time().begin_request((shard.namespace, shard.key))
                return True
            waiter.turn = loop.create_future()
            self._missed.append(waiter)
        return False

    def _is_slice_full(self) -> bool:
        return self._expected_s >= _SLICE_S or time.monotonic() >= self._slice_ends_at

    def _begin_slice(self) -> None:
        self._slice_ends_at, self._expected_s = time.monotonic() + _SLICE_S, 0.0

    def _schedule_step(self) -> None:
        if not self._is_step_due:
            self._is_step_due = True
            asyncio.get_running_loop().call_soon(self._step)

    def _step(self) -> None:
        """Go on with the slice or begin a gap, once the woken requests have had their chance."""
        self._round.extendleft(reversed(self._missed))
        self._missed.clear()
        self._is_slice_unused = False
        if self._is_slice_full():
            self._is_queueing = True
            self._continue_gap(_QUIET_ITERATIONS, time.monotonic() + _SLICE_S)
        else:
            self._wake()

    def _continue_gap(self, iterations: int, ends_at: float) -> None:
        if self.has_new_request:
            self.has_new_request, iterations = False, _QUIET_ITERATIONS
        if iterations and time.monotonic() < ends_at:
            asyncio.get_running_loop().call_soon(self._continue_gap, iterations - 1, ends_at)
        else:
            self._begin_slice()
            self._is_slice_unused = True
            self._wake()

    def _wake(self) -> None:
        if not self._round:
            self._plan_round()
        if not self._round:
            self._is_queueing = self._is_step_due = self._is_slice_unused = False
            self._last_shard = None
            return
        for _ in range(min(len(self._round), _WAKE_MAX)):
            waiter = self._round.popleft()
            if not waiter.turn.done():
                waiter.turn.set_result(True)
                self._expected_s += waiter.expected_s
                if self._expected_s >= _SLICE_S:
                    break
        asyncio.get_running_loop().call_soon(self._step)

    def _plan_round(self) -> None:
        """Take each shard's share. Those that had more than their share last time go last."""
        first: list[_Waiter] = []
        last: list[_Waiter] = []
        for shard, queue in list(self._queues.items()):
            (last if shard in self._backlogged else first).extend(self._take_share(shard, queue))
            if not queue:
                del self._queues[shard]
        self._backlogged = set(self._queues)
        for waiters in (first, last):
            self._round.extend(sorted(waiters, key=lambda waiter: waiter.number))

    def _take_share(self, shard: Shard | None, queue: deque[_Waiter]) -> list[_Waiter]:
        count, expected_s = len(queue), 0.0
        if shard is not None:
            if not admits_requests(shard):
                _release_followers(queue)
            measured, expected_s = self._loop_time().per_request((shard.namespace, shard.key))
            # A mean of few requests says little about many more.
            count = measured if measured * expected_s <= _SLICE_S else int(_SLICE_S / expected_s)
        share: list[_Waiter] = []
        while queue and len(share) < max(1, count):
            if not (waiter := queue.popleft()).turn.done():
                waiter.expected_s = expected_s
                share.append(waiter)
        return share


def admits_requests(shard: Shard) -> bool:
    """Whether a request may begin, because the shard is owned, and neither paused nor stopping."""
    return shard.may_act() and not shard.activity.is_closed


def _release_followers(queue: deque[_Waiter]) -> None:
    for _ in range(len(queue)):
        if not (waiter := queue.popleft()).follows_key:
            queue.append(waiter)
        elif not waiter.turn.done():
            waiter.turn.set_result(False)
