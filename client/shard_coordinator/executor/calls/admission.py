"""The first stage of a call. It finds the method, a place within the limits, and the shard.

Until its handler begins, a call can be refused or sent to the next owner without harm. So each wait
that can come before the handler is here.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.executor.calls.counts import CallCounts
from shard_coordinator.executor.calls.incoming import NOT_HERE, Incoming, Phase
from shard_coordinator.executor.calls.limits import CallLimits
from shard_coordinator.executor.calls.methods import Served, has_once
from shard_coordinator.executor.calls.streams import OpenStream
from shard_coordinator.executor.calls.threads import ThreadLimits
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.executor.states import ShardStates
from shard_coordinator.link.call_frames import Ask, Outcome
from shard_coordinator.ownership.requests import Request
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.attempts import RETRY_MAX_S
from shard_coordinator.routing.receipts import Receiver

_REFUSAL_MARGIN_S: Final = 1.0  # so that a refusal reaches its caller before the deadline
_TOO_LATE: Final = "its owner could not begin it in time"
_WAIT_MAX_S: Final = 86_400.0  # a caller's timeout may be infinite, and a timer may not


class Admission:
    """Decides which calls of one executor begin, and when."""

    def __init__(
        self,
        served: Mapping[str, Served],
        runner: ShardRunner,
        receiver: Receiver,
        states: ShardStates[Any] | None,
    ) -> None:
        self.tasks: Final[set[asyncio.Task[None]]] = set()
        """Those of the calls that have had to wait, before or in their handler."""
        self.counts: Final = CallCounts(served, runner.requests)
        self._served: Final = served
        self._has_gates: Final = has_once(served)
        self._lookups: Final = runner.lookups
        self._pacer: Final = runner.pacer
        self._receiver: Final = receiver
        self._states: Final = states
        self._loop: Final = asyncio.get_running_loop()
        self._call_limits: Final = CallLimits()
        self._stream_limits: Final = CallLimits()
        self._thread_limits: Final = ThreadLimits()
        self._is_closed = False

    def close(self) -> None:
        """Accept no more calls."""
        self._is_closed = True

    def accept(self, call: Incoming) -> Served | None:
        """Return the call's method, or refuse the call."""
        frame = call.frame
        if self._is_closed:
            call.fail(Outcome.REJECTED, "the executor is exiting")
        elif (served := self._served.get(frame.method)) is None:
            text = "its owner has no handler; deploy owners first"
            self._refuse(call, None, Outcome.UNKNOWN_METHOD, text)
        elif frame.id is not None and not served.method.once:
            text = "its owner's method lacks `once=True`; deploy owners first"
            self._refuse(call, served, Outcome.NOT_ONCE, text)
        elif self.tasks and (overload := self._limits_of(served).overload(served, frame.key)):
            self._refuse(call, served, Outcome.OVERLOADED, overload)
        else:
            return served
        return None

    def _limits_of(self, served: Served) -> CallLimits:
        return self._stream_limits if served.is_stream else self._call_limits

    def _refuse(self, call: Incoming, served: Served | None, outcome: Outcome, text: str) -> None:
        """Only the owner may end a call. A router also tries a former owner, and the next one."""
        if self._shard_for(call.frame, served) is None:
            outcome, text = Outcome.REJECTED, NOT_HERE
        else:
            self.counts.count_failure(call, text)
        call.fail(outcome, text)

    def at_once(self, call: Incoming, served: Served) -> Shard | None:
        """Return the shard of a call that has nothing to wait for."""
        if served.is_plain or not self._pacer.admits_step():
            return None
        shard, states = self._lookups.owned(call.frame.key), self._states
        if states is not None and served.method.read_only and shard and states.may_hold_read(shard):
            return None
        return shard

    async def wait(self, call: Incoming, served: Served) -> Shard | None:
        """Wait for the shard, for a write that a read would wait for anyway, and for a thread."""
        frame = call.frame
        while not self._pacer.admits_step():
            await self._pacer.enter()
        shard = self._shard_for(frame, served)
        if shard is None and frame.may_be_arriving:
            deadline = lease_now_s() + min(RETRY_MAX_S, frame.left_s / 4)
            shard = await self._receiver.arrival(frame.key, deadline)
        if shard is None:
            return None
        if served.method.read_only and self._states is not None:
            await self._states.wait_before_read(shard)
        if served.is_plain:
            depth = 0 if frame.chain is None else -frame.chain[1]
            passes_gate = self._has_gates and not served.method.read_only
            call.turn = self._thread_limits.turn(depth, frame.key, passes_gate=passes_gate)
            await call.turn.wait()
        while not self._pacer.admits_step():
            await self._pacer.enter()
        return self._shard_for(frame, served)

    def _shard_for(self, frame: Ask, served: Served | None) -> Shard | None:
        shard = self._lookups.admitting(frame.key, frame.chain)
        if shard is None and served is not None and served.while_stopping:
            return self._lookups.waiting_for_work(frame.key)
        return shard

    def enter(self, call: Incoming, served: Served, shard: Shard) -> Request:
        """Return the request that makes an admitted call its shard's work."""
        call.phase = Phase.ENTERED
        if served.is_stream:
            call.stream = stream = OpenStream(call, shard, read_only=served.method.read_only)
            return Request(shard, stream, (), served.method.name)
        request = Request.whole(shard, served.method.name, served.what, (), call.frame.chain)
        if served.while_stopping and request.use is not None:
            request.use.runs_while_stopping = True
        return request

    def follow(self, call: Incoming, served: Served, task: asyncio.Task[None]) -> None:
        """Count a call that waits. No other call can begin beside one that does not."""
        call.task = task
        self.tasks.add(task)
        self._limits_of(served).count(served, call.frame, 1)
        if call.phase is not Phase.BEGUN:
            # Without an answer, its caller could not know that it has not begun.
            left_s = min(call.frame.left_s, _WAIT_MAX_S)
            wait_s = max(left_s / 2, left_s - _REFUSAL_MARGIN_S)
            call.timer = self._loop.call_later(wait_s, self._refuse_unless_begun, call)

    def _refuse_unless_begun(self, call: Incoming) -> None:
        """Tell the caller that the call will not begin, if that is still possible."""
        if call.phase is not Phase.BEGUN and not call.is_over:
            self.counts.count_failure(call, _TOO_LATE)
            call.fail(Outcome.OVERLOADED, _TOO_LATE)
            call.drop()

    def release(self, call: Incoming, served: Served) -> None:
        """Give the places of a call that has ended to others."""
        if call.turn is not None:
            call.turn.end()
        if call.task is not None:
            self.tasks.discard(call.task)
            self._limits_of(served).count(served, call.frame, -1)
            call.task = None
        if call.timer is not None:
            call.timer.cancel()
