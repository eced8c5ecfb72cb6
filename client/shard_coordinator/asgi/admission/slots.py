"""`max_concurrent_requests`: a request runs only while it holds one of the worker's *slots*.

The others wait here, in one queue per key. The keys take turns, as `slot_order.py` explains, and
each one's requests keep their order. A waiting request is not running work. It does not keep its
key from moving, and is routed again when its shard stops.

An exit with no other worker to take the keys is the exception. Routing a request again would only
lead to a 503, so the queues then count as work, and the stop waits until they are empty.

A request takes its slot first, and then its turn, which cannot be kept during a wait. A paused
shard keeps its queue, so that its requests still have their order if the move is withdrawn. A
forwarded request says how long it has waited, or `timeout_s` would begin again at each owner.
"""

import asyncio
import contextlib
import functools
import logging
import math
from collections import OrderedDict, defaultdict
from collections.abc import Hashable
from typing import Final, NamedTuple

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.held_slot import release_slot
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.asgi.admission.slot_order import Account, SlotOrder
from shard_coordinator.asgi.admission.slot_use import SlotUse
from shard_coordinator.asgi.admission.turn_queue import TurnQueue, refuse
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import App, Receive, Scope, Send
from shard_coordinator.asgi.base.record import record_of
from shard_coordinator.asgi.base.slot_requests import Outcome, SlotRequest
from shard_coordinator.ownership.activity import Use
from shard_coordinator.ownership.requests import caller_left, takes_requests
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.asgi")

WAITING_MAX: Final = 10_000
_LOG_INTERVAL_S: Final = 10.0
_PAUSE_CHECK_S: Final = 0.02  # the end of a shard's pause causes no event here
_CHARGE_MAX_RATIO: Final = 0.2  # of the time for which a request may wait
_MOVE_WAIT_MAX_S: Final = 10.0  # well below the default `timeout_s` of the requests that it holds
_HAS_QUEUE_S: Final = 5.0  # a move begins some seconds after the heartbeat that has allowed it
_DURATIONS_S: Final = 60.0  # how long the duration of a request is remembered, at least


class _Queue(Use, Account):
    """The requests of one key that have not begun. As a use, it keeps the shard from being idle."""

    may_be_connection = False

    def __init__(self, slots: Slots, key: Hashable) -> None:
        self.key: Final = key
        self.shard: Final = key if isinstance(key, Shard) else None
        self.waiting: Final = OrderedDict[SlotRequest, asyncio.Future[Outcome]]()
        self.members = 0  # also those that have a slot, and wait for the event loop
        self._slots: Final = slots

    @property
    def is_work(self) -> bool:
        """Whether a stop waits for it."""
        return self._slots.is_last_worker

    @property
    def loses_work_if_interrupted(self) -> bool:
        """False, because none of its requests has begun."""
        return False

    @property
    def what(self) -> str:
        """A short description for operators."""
        return "requests that wait for a slot"

    @property
    def may_begin(self) -> bool:
        """Whether its requests may begin now."""
        if self.shard is None or takes_requests(self.shard):
            return True
        return self.shard.may_act() and self.is_work and self.shard.activity.is_open(self)

    def disconnect(self, now: float) -> None:  # noqa: ARG002
        """Have the requests routed again, because the shard stops."""
        self._slots.close(self)

    def interrupt(self) -> None:
        """Likewise."""
        self._slots.close(self)


class _Holder(NamedTuple):
    queue: _Queue
    since: float
    charged_s: float


class Slots:
    """The requests of one worker that hold a slot, and those that wait for one."""

    def __init__(
        self, count: int, timeout_s: float, turn_queue: TurnQueue, counts: RequestCounts
    ) -> None:
        self.count: Final = count
        self.waiting = 0
        """How many requests wait for a slot."""
        self.is_last_worker = False
        """Whether the worker is exiting, and no other is known to take its keys."""
        self._timeout_s: Final = timeout_s
        self._turn_queue: Final = turn_queue
        self._counts: Final = counts
        self._log_throttle: Final = LogThrottle(_LOG_INTERVAL_S)
        self._queues: Final[dict[Hashable, _Queue]] = {}
        self._order: Final = SlotOrder[_Queue](timeout_s * _CHARGE_MAX_RATIO)
        self._holders: Final[dict[SlotRequest, _Holder]] = {}
        self._pause_check: asyncio.TimerHandle | None = None
        self._held_s = defaultdict[str | None, float](float)
        self._taken_at = self._waited_at = -math.inf
        self._longest_s: Final[dict[int, float]] = {}  # for this period and the one before
        self._move_wait_max_s: Final = min(_MOVE_WAIT_MAX_S, timeout_s / 2)

    async def acquire(self, key: Hashable, scope: Scope) -> None:
        """Wait for a slot and a turn, and set the outcome. `key` is a shard or a session.

        Unless the outcome is `MOVED`, call `run` next, without suspending.
        """
        request = _slot_request(scope)
        queue = self._queues.get(key) or self._open(key)
        queue.members += 1
        request.outcome = Outcome.MOVED
        try:
            outcome = request.outcome = await self._wait(queue, request, scope)
            if outcome is not Outcome.GRANTED:
                _note_refusal(request, scope)
        finally:
            self._stop_waiting(queue, request, Outcome.MOVED)  # it may have been cancelled
            if request.outcome is not Outcome.GRANTED:
                self._release(request)
            queue.members -= 1
            if not queue.members:
                self.close(queue)

    async def _wait(self, queue: _Queue, request: SlotRequest, scope: Scope) -> Outcome:
        loop = asyncio.get_running_loop()
        result: asyncio.Future[Outcome] = loop.create_future()
        queue.waiting[request] = result
        self._order.add(queue)
        self.waiting += 1
        self._grant()
        if self.waiting > WAITING_MAX:  # a hot key must not make the other keys' requests fail
            longest = max(self._queues.values(), key=lambda one: len(one.waiting))
            self._stop_waiting(longest, next(reversed(longest.waiting)), Outcome.OVERLOADED)
        client = request.client
        with contextlib.ExitStack() as stack:
            if not result.done():
                client = None  # this watch also covers the wait for a turn
                left_s = request.arrived_at + self._timeout_s - lease_now_s()
                timeout = loop.call_later(left_s, self._time_out, queue, request)
                watch = asyncio.create_task(self._watch_client(queue, request))
                stack.callback(timeout.cancel)
                stack.callback(watch.cancel)
            elif queue.members > 1:  # an earlier request has a slot too, and has not resumed yet
                await asyncio.sleep(0)
            if (outcome := await result) is not Outcome.GRANTED:
                return outcome
            if not (
                self._turn_queue.turns.try_request(queue.shard)
                or await self._turn_queue.wait(queue.shard, scope, client)
            ):
                return Outcome.GOT_NO_TURN
        if request.outcome is Outcome.CLIENT_LEFT:
            return request.outcome
        return Outcome.GRANTED if queue.may_begin else Outcome.MOVED

    def _time_out(self, queue: _Queue, request: SlotRequest) -> None:
        self._stop_waiting(queue, request, Outcome.OVERLOADED)

    async def _watch_client(self, queue: _Queue, request: SlotRequest) -> None:
        if request.client is not None and await request.client.client_left():
            request.outcome = Outcome.CLIENT_LEFT  # it may have got its slot in the same iteration
            self._stop_waiting(queue, request, Outcome.CLIENT_LEFT)

    def _stop_waiting(self, queue: _Queue, request: SlotRequest, outcome: Outcome) -> None:
        if (result := queue.waiting.pop(request, None)) is None:
            return
        self.waiting -= 1
        if not queue.waiting:
            self._order.discard(queue)
        if not result.done():
            result.set_result(outcome)

    def _grant(self) -> None:
        """Give each free slot to the first request of the next key that admits requests."""
        while len(self._holders) < self.count and self.waiting:
            if (chosen := self._order.pop(lambda queue: queue.may_begin)) is None:
                self._check_pauses_later()
                break
            queue, charged_s = chosen
            request = next(iter(queue.waiting))
            self._holders[request] = _Holder(queue, lease_now_s(), charged_s)
            self._stop_waiting(queue, request, Outcome.GRANTED)
            if queue.waiting:
                self._order.add(queue)
        if self.waiting:
            self._waited_at = lease_now_s()

    def _check_pauses_later(self) -> None:
        if self._pause_check is not None:
            self._pause_check.cancel()
        self._pause_check = asyncio.get_running_loop().call_later(_PAUSE_CHECK_S, self._grant)

    async def run(self, handler: App, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the handler in the request's slot, or respond for `app` if it has got none."""
        request, record = _slot_request(scope), record_of(scope)
        record.slot_request = None
        if request.outcome is Outcome.GRANTED:
            release = record.release_slot = functools.partial(self._release, request)
            use, token = SlotUse(receive, send, release), release_slot.set(release)
            try:
                await handler(scope, use.receive, use.send)
            finally:
                self._release(request)
                release_slot.reset(token)
            return
        if request.outcome is Outcome.OVERLOADED:
            self._report_overload(scope)
        await refuse(app, scope, send)

    def _report_overload(self, scope: Scope) -> None:
        self._counts.errors["overloaded"] += 1
        if self._log_throttle.allows(lease_now_s()):
            _log.warning(
                "request_got_no_slot path=%r waiting=%d hint=%s",
                scope["path"],
                self.waiting,
                "add workers, or look for endless streams and handlers that call their own service",
            )

    async def run_for_session(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Run a `Sticky` request in a slot. A session cannot move, so its wait counts as work."""
        await self.acquire(record_of(scope).session, scope)
        await self.run(app, app, scope, receive, send)

    def _release(self, request: SlotRequest) -> None:
        """Free the request's slot, if it holds one."""
        if (holder := self._holders.pop(request, None)) is None:
            return
        now = lease_now_s()
        duration_s = now - holder.since
        self._count_held_time(holder, now)
        self._order.settle(holder.queue, holder.charged_s, duration_s)
        if duration_s <= self._move_wait_max_s:
            period = int(now // _DURATIONS_S)
            self._longest_s[period] = max(self._longest_s.get(period, 0.0), duration_s)
            if len(self._longest_s) > 2:
                del self._longest_s[min(self._longest_s)]
        self._grant()

    def _open(self, key: Hashable) -> _Queue:
        queue = self._queues[key] = _Queue(self, key)
        self._order.open(queue)
        if queue.shard is not None:
            queue.shard.activity.begin(queue)
        return queue

    def close(self, queue: _Queue) -> None:
        """End a queue, and have its requests routed again."""
        if self._queues.get(queue.key) is queue:
            del self._queues[queue.key]
            for request in list(queue.waiting):
                self._stop_waiting(queue, request, Outcome.MOVED)
            if queue.shard is not None:
                queue.shard.activity.end(queue)

    def set_last_worker(self, *, is_last: bool) -> None:
        """Set `is_last_worker`, and tell the stops that wait."""
        if is_last != self.is_last_worker:
            self.is_last_worker = is_last
            for queue in self._queues.values():
                if queue.shard is not None:
                    queue.shard.activity.notify()

    def take_held_time(self) -> dict[str | None, float]:
        """Return and reset the seconds for which slots were held, by shard. None is sessions."""
        now = lease_now_s()
        for holder in self._holders.values():
            self._count_held_time(holder, now)
        held_s, self._held_s, self._taken_at = self._held_s, defaultdict(float), now
        return held_s

    def _count_held_time(self, holder: _Holder, now: float) -> None:
        key = None if holder.queue.shard is None else holder.queue.shard.key
        self._held_s[key] += now - max(holder.since, self._taken_at)

    def move_wait_s(self) -> float:
        """Return how long a move may hold a key's new requests, until its running ones have ended.

        While the worker has a queue, those requests would wait anyway, and the key may never be
        without a running one. The time is twice that of the longest request that has recently
        ended within the limit. A key is thus not held for one export among quick requests.
        """
        now = lease_now_s()
        if not self.waiting and now >= self._waited_at + _HAS_QUEUE_S:
            return 0.0
        period = int(now // _DURATIONS_S)
        longest_s = max(self._longest_s.get(period, 0.0), self._longest_s.get(period - 1, 0.0))
        return min(2 * longest_s, self._move_wait_max_s)


def _note_refusal(request: SlotRequest, scope: Scope) -> None:
    outcome = request.outcome
    if outcome is Outcome.OVERLOADED:
        record_of(scope).refusal = "the worker had no slot for it (max_concurrent_requests)"
    elif outcome is Outcome.CLIENT_LEFT:
        record_of(scope).refusal = caller_left(lease_now_s() - request.arrived_at)


def _slot_request(scope: Scope) -> SlotRequest:
    if (request := record_of(scope).slot_request) is None:
        raise TypeError("the request was not prepared for a slot")
    return request
