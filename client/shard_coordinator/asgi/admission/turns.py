"""Decides when each request and WebSocket message begins, if they keep the event loop busy.

A backlog would otherwise run in one iteration of the loop. That would delay every other key, and
the heartbeats until the lease is lost. So requests begin only during a *slice*. A full slice is
followed by a *gap*, in which the loop accepts and forwards new requests. Those would otherwise
wait in the kernel, behind a backlog that is not theirs.

Waiting requests begin in *rounds*, in their order of arrival. A shard's *share* of a round is used
once it has really held the loop for one slice, so a hot key delays only itself. One request per
shard and round would be simpler, but it also reorders the light requests of a worker that is just
busy, which nearly doubles the p99 latency. No debt passes to the next round, or a long computation
that yields would shut out the other requests of its key.

Real time alone is not enough. A handler may compute only after an `await`, as it does inside
Starlette's `BaseHTTPMiddleware`, and by then the whole backlog would have begun. So each request
also puts a *deposit* on its slice: the mean cost of the shard's requests that have ended.
"""

import asyncio
import contextlib
import functools
import itertools
import math
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from typing import Final

from shard_coordinator._support.loop_time import on_step
from shard_coordinator.ownership.requests import takes_requests
from shard_coordinator.ownership.shard import Shard

_SLICE_S: Final = 0.02
# A gap ends after so many iterations without a new request. uvloop accepts one connection in each,
# and a request takes several more to reach the middleware.
_QUIET_ITERATIONS: Final = 8
_WAKE_MAX: Final = 256  # in one iteration, because those that miss the slice must wait again
_FIRST_DEPOSIT_S: Final = 0.001  # until one of the shard's requests has ended
_DEPOSIT_MIN_S: Final = _SLICE_S / 1000
_MEAN_OF: Final = 10  # requests


class Waiter:
    """A request or message that waits for a turn."""

    number: int
    account: _Account
    turn: asyncio.Future[None]
    is_dismissed = False
    follows_key = False
    """Whether it is dismissed once its shard admits no requests."""

    def dismiss(self) -> None:
        """End the wait without a turn."""
        self.is_dismissed = True
        if not self.turn.done():
            self.turn.set_result(None)


class _Account:
    """One shard's use of the event loop."""

    deposit_s = _FIRST_DEPOSIT_S
    held_s = 0.0  # since its share of `_round_number` began
    is_owed_turn = False  # none of its waiters has begun in this round
    ended = 0  # requests, up to `_MEAN_OF`
    _round_number = -1

    def has_used_share(self, round_number: int) -> bool:
        """The first call in a round begins the share."""
        if round_number != self._round_number:
            self._round_number, self.held_s = round_number, 0.0
        return self.held_s >= _SLICE_S


class Charge:
    """The time for which a request or message, with the tasks that it starts, holds the loop."""

    __slots__ = ("_account", "_held_s")

    def __init__(self, account: _Account) -> None:
        """Charge the measured steps of the current task from now on."""
        self._account: Final = account
        self._held_s = 0.0
        on_step.set(self._add)

    def _add(self, held_s: float) -> None:
        self._held_s += held_s
        self._account.held_s += held_s

    def begin_message(self) -> None:
        """Leave out what a socket's handler has done between two messages."""
        self._held_s = 0.0

    def end(self) -> None:
        """Add it to the mean, with at most one slice: an export says little about the next one."""
        account = self._account
        if account.ended < _MEAN_OF:
            account.ended += 1
        cost_s = self._held_s if self._held_s < _SLICE_S else _SLICE_S  # noqa: FURB136 - faster
        account.deposit_s += (cost_s - account.deposit_s) / account.ended


class _Slice:
    """Its time stands still until a request begins, or other tasks could use it up."""

    ends_at = math.inf  # while it stands still
    _left_s = _SLICE_S
    deposits_s = 0.0

    @property
    def is_full(self) -> bool:
        return self.deposits_s >= _SLICE_S or time.monotonic() >= self.ends_at

    def has_time(self) -> bool:
        """Start the time, if it stands still."""
        now = time.monotonic()
        if self.ends_at == math.inf:
            self.ends_at = now + self._left_s
        return now < self.ends_at

    def pause(self) -> None:
        if self.ends_at != math.inf:
            self._left_s, self.ends_at = self.ends_at - time.monotonic(), math.inf

    def try_begin(self, account: _Account) -> bool:
        if self.deposits_s >= _SLICE_S or not self.has_time():
            return False
        self.deposits_s += account.deposit_s
        return True


class Turns:
    """The requests and messages of one worker that wait for its event loop.

    Those of `Sticky` sessions have no shard. They are not measured, and keep their order.
    """

    def __init__(self) -> None:
        self.has_new_request = False
        """Set for each request from the server, which prolongs a gap."""
        self.backlog_seen_at = -math.inf
        """When a WebSocket last worked through a backlog, on the lease clock."""
        self._accounts: Final[dict[Shard | None, _Account]] = {}  # of the running shards
        self._unmeasured: Final = _Account()
        self._unmeasured.deposit_s = 0.0
        self._numbers: Final = itertools.count()
        self._queues: Final[dict[Shard | None, OrderedDict[Waiter, None]]] = {}  # all waiters
        self._backlogged: set[Shard | None] = set()  # the last round did not plan all of theirs
        self._round: Final = deque[Waiter]()
        self._round_number = 0
        self._missed: Final[list[Waiter]] = []  # they were woken after the end of the slice
        self._slice = _Slice()
        self._slice.ends_at = -math.inf
        self._message_slice = _Slice()  # of this iteration, while queueing
        self._is_queueing = False  # in a round or a gap
        self._is_step_due = False

    @contextlib.contextmanager
    def account_for(self, shard: Shard) -> Iterator[Callable[[], Charge]]:
        """Keep a running shard's account. Yield the function that creates its charges."""
        account = self._accounts[shard] = _Account()
        try:
            yield functools.partial(Charge, account)
        finally:
            del self._accounts[shard]

    def _account(self, shard: Shard | None) -> _Account:
        return self._accounts.get(shard, self._unmeasured)

    def try_request(self, shard: Shard | None) -> bool:
        """Return whether a request begins now. Otherwise it must `wait`."""
        if self._is_queueing:
            return False
        account = self._account(shard)
        if self._slice.try_begin(account):
            return True
        if self._is_step_due:
            return False
        self._slice = _Slice()
        self._schedule_step()
        return self._slice.try_begin(account)

    def try_message(self, shard: Shard | None) -> bool:
        """Like `try_request`, but a message need not queue until its shard has used its share.

        Only one of a socket's messages can wait here, and it loses its place if `receive` is
        cancelled. With one message in each round, a socket with many light ones would fall behind.
        """
        if not self._is_queueing:
            return self.try_request(shard)
        account = self._account(shard)
        if account.has_used_share(self._round_number):
            return False
        return self._message_slice.try_begin(account)

    async def wait(self, shard: Shard | None, waiter: Waiter | None = None) -> bool:
        """Wait for a turn. A request passes a `waiter`, and gets False if that is dismissed."""
        loop = asyncio.get_running_loop()
        is_message, waiter = waiter is None, waiter or Waiter()
        waiter.number, waiter.account = next(self._numbers), self._account(shard)
        if (queue := self._queues.get(shard)) is None:
            queue = self._queues[shard] = OrderedDict()
        queue[waiter] = None
        self._is_queueing = True
        self._schedule_step()
        try:
            while True:
                waiter.turn = loop.create_future()
                await waiter.turn
                if waiter.is_dismissed:
                    return False
                if not self._slice.has_time():
                    self._missed.append(waiter)
                elif self._may_begin(waiter.account):
                    waiter.account.is_owed_turn = False
                    if is_message:  # its socket's next ones may follow before it is charged
                        self._message_slice.has_time()
                    return True
        finally:
            del queue[waiter]
            if not queue:
                del self._queues[shard]

    def _may_begin(self, account: _Account) -> bool:
        return not account.has_used_share(self._round_number) or account.is_owed_turn

    def _schedule_step(self) -> None:
        if not self._is_step_due:
            self._is_step_due = True
            asyncio.get_running_loop().call_soon(self._step)

    def _step(self) -> None:
        """Go on with the slice or begin a gap, once the woken requests have had their chance."""
        self._round.extendleft(reversed(self._missed))
        self._missed.clear()
        if self._slice.is_full:
            self._is_queueing = True
            self._continue_gap(_QUIET_ITERATIONS, time.monotonic() + _SLICE_S)
        else:
            self._slice.pause()
            self._wake()

    def _continue_gap(self, iterations: int, ends_at: float) -> None:
        self._message_slice = _Slice()
        if self.has_new_request:
            self.has_new_request, iterations = False, _QUIET_ITERATIONS
        if iterations and time.monotonic() < ends_at:
            asyncio.get_running_loop().call_soon(self._continue_gap, iterations - 1, ends_at)
        else:
            self._slice = _Slice()
            self._wake()

    def _wake(self) -> None:
        self._message_slice = _Slice()
        if not self._round:
            self._plan_round()
        if not self._round:
            self._is_queueing = self._is_step_due = False
            self._slice.has_time()  # an unused slice must end too
            return
        for _ in range(min(len(self._round), _WAKE_MAX)):
            waiter = self._round.popleft()
            if not waiter.turn.done():
                waiter.turn.set_result(None)
                self._slice.deposits_s += waiter.account.deposit_s
                if self._slice.deposits_s >= _SLICE_S:
                    break
        asyncio.get_running_loop().call_soon(self._step)

    def _plan_round(self) -> None:
        """Take a slice's deposits of each shard. Those that had more last time go last."""
        self._round_number += 1
        first: list[Waiter] = []
        last: list[Waiter] = []
        backlogged, self._backlogged = self._backlogged, set()
        for shard, queue in self._queues.items():
            if shard is not None and not takes_requests(shard):
                _dismiss_followers(queue)
            account = self._account(shard)
            account.is_owed_turn = True
            count = int(_SLICE_S / max(account.deposit_s, _DEPOSIT_MIN_S))
            (last if shard in backlogged else first).extend(itertools.islice(queue, max(1, count)))
            if len(queue) > count:
                self._backlogged.add(shard)
        for waiters in (first, last):
            self._round.extend(sorted(waiters, key=lambda waiter: waiter.number))


def _dismiss_followers(queue: OrderedDict[Waiter, None]) -> None:
    for waiter in queue:
        if waiter.follows_key:
            waiter.dismiss()
