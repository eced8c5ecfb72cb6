"""Runs each call at its owner: admits it, calls its handler as a request, and answers.

Once a handler has begun, its call is never rejected, whatever it raises, because the router would
repeat it. For the same reason no error of the kit crosses as it is. The `TimedOut` of a handler's
own call would tell the outer caller that nothing has run.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.frameworks.calls import call_job
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator._support.tasks import cancel_tasks, is_cancelling
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator._support.user_code.reused_threads import ReusedThreads
from shard_coordinator.executor.calls.incoming import Incoming, Phase
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.executor.calls.threads import ThreadLimits, Turn
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.executor.states import ShardStates
from shard_coordinator.link.call_frames import Outcome, encode_value
from shard_coordinator.link.portable import describe_error
from shard_coordinator.ownership.load import HANDLES_MAX, LoadRecorder
from shard_coordinator.ownership.participants import StoreRequest
from shard_coordinator.ownership.requests import Request
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.attempts import RETRY_MAX_S
from shard_coordinator.routing.receipts import LOG_INTERVAL_S, Receiver

_log: Final = logging.getLogger("shard_coordinator.executor")

_HELD_BYTES_MAX: Final = 256 << 20  # of the requests in progress
_REFUSAL_MARGIN_S: Final = 1.0  # so that a refusal reaches its caller before the deadline
_WAIT_MAX_S: Final = 86_400.0  # a caller's timeout may be infinite, and a timer may not
_NOT_HERE: Final = "the shard does not run there"
_CANCELLED: Final = Outcome.UNKNOWN, "the handler was cancelled"
_NOT_THERE: Final = Outcome.REJECTED, _NOT_HERE

type _Answer = tuple[Outcome, bytes]
type _Steps = Coroutine[Any, Any, _Answer]


class Handlers:
    """The calls in progress at one executor."""

    def __init__(
        self,
        served: Mapping[str, Served],
        runner: ShardRunner,
        receiver: Receiver,
        states: ShardStates[Any] | None,
        recorder: LoadRecorder | None,
    ) -> None:
        self._served: Final = served
        self._lookups: Final = runner.lookups
        self._participants: Final = runner.participants
        self._receiver: Final = receiver
        self._states: Final = states
        self._recorder: Final = recorder
        self._measurers: Final[dict[str, Callable[[_Steps], _Steps]]] = {}
        self._loop: Final = asyncio.get_running_loop()
        self._pacer: Final = runner.pacer
        self._context: Final = shared_context()
        self._context.run(self._pacer.claim_context)
        self._tasks: Final[set[asyncio.Task[None]]] = set()
        self._threads: Final = ReusedThreads(waits_if_cancelled=True)
        self._thread_limits: Final = ThreadLimits()
        self._log_throttle: Final = LogThrottle(LOG_INTERVAL_S)
        self._held_bytes = 0
        self._is_closed = False

    async def close(self) -> None:
        """Begin no more calls, and cancel those that have outlived their shards."""
        self._is_closed = True
        self._threads.close()
        await cancel_tasks(self._tasks)

    def begin(self, call: Incoming) -> None:
        """Refuse the call, or run it. A handler that never waits has ended when this returns."""
        frame = call.frame
        if self._is_closed:
            call.fail(Outcome.REJECTED, "the executor is exiting")
        elif (served := self._served.get(frame.method)) is None:
            text = "its owner has no handler; deploy owners first"
            self._refuse(call, Outcome.UNKNOWN_METHOD, text)
        elif self._tasks and (overload := self._overload(served, frame.key)):
            self._refuse(call, Outcome.OVERLOADED, overload)
        else:
            run, context = self._run(call, served), self._context.copy()
            task = asyncio.Task(run, loop=self._loop, context=context, eager_start=True)
            if not task.done():
                self._follow(call, served, task)

    def _refuse(self, call: Incoming, outcome: Outcome, text: str) -> None:
        """Only the owner may end a call. A router also tries a former owner, and the next one."""
        if self._lookups.admitting(call.frame.key, call.frame.chain) is None:
            outcome, text = Outcome.REJECTED, _NOT_HERE
        call.fail(outcome, text)

    def _overload(self, served: Served, key: str) -> str:
        if served.count >= served.limit:
            return f"its owner has {served.limit} calls in progress (`max_calls`)"
        if served.counts.get(key, 0) >= served.shard_limit:
            return f"the shard has {served.shard_limit} calls in progress (`max_calls_per_shard`)"
        if self._held_bytes >= _HELD_BYTES_MAX:
            return f"its owner has {_HELD_BYTES_MAX >> 20} MiB of requests in progress"
        return ""

    def _follow(self, call: Incoming, served: Served, task: asyncio.Task[None]) -> None:
        """Count a call that waits. No other call can begin beside one that does not."""
        call.task, key = task, call.frame.key
        self._tasks.add(task)
        served.count += 1
        served.counts[key] = served.counts.get(key, 0) + 1
        self._held_bytes += len(call.frame.value)
        if call.phase is not Phase.BEGUN:
            # Without an answer, its caller could not know that it has not begun.
            left_s = min(call.frame.left_s, _WAIT_MAX_S)
            wait_s = max(left_s / 2, left_s - _REFUSAL_MARGIN_S)
            text = "its owner could not begin it in time"
            call.timer = self._loop.call_later(
                wait_s, call.refuse_unless_begun, Outcome.OVERLOADED, text
            )

    def _forget(self, call: Incoming, served: Served, task: asyncio.Task[None]) -> None:
        call.task, key = None, call.frame.key
        self._tasks.discard(task)
        served.count -= 1
        if count := served.counts.pop(key) - 1:
            served.counts[key] = count
        self._held_bytes -= len(call.frame.value)
        if call.timer is not None:
            call.timer.cancel()

    async def _run(self, call: Incoming, served: Served) -> None:
        try:
            while not self._pacer.admits_step():
                await self._pacer.enter()
            frame = call.frame
            try:
                call.request = served.decode(frame.value)
            except Exception as error:  # noqa: BLE001 - a `__post_init__` can raise anything
                call.fail(Outcome.BAD_REQUEST, f"its owner cannot read it: {_text(error)}")
                return
            shard = self._lookups.admitting(frame.key, frame.chain)
            if shard is None or served.is_plain or served.method.read_only:
                shard = await self._wait_to_begin(call, served, shard)
            if shard is None:
                return
            call.phase = Phase.ENTERED
            with Request.whole(shard, served.method.name, served.what, (), frame.chain):
                steps = self._handling(call, served, shard)
                try:
                    waiter = steps.send(None)
                except StopIteration as end:
                    outcome, value = end.value
                else:
                    outcome, value = await self._pacer.later_steps(steps, waiter)
            call.answer(outcome, value)
        except Exception as error:  # noqa: BLE001 - user code, or a store
            self._fail(call, served, error)
        finally:
            if not call.is_over:
                call.fail(*_CANCELLED if call.phase is Phase.BEGUN else _NOT_THERE)
            if call.turn is not None:
                call.turn.end()
            if call.task is not None:
                self._forget(call, served, call.task)

    async def _wait_to_begin(
        self, call: Incoming, served: Served, shard: Shard | None
    ) -> Shard | None:
        """Wait for the shard, for a write that a read would wait for anyway, and for a thread."""
        frame = call.frame
        if shard is None and frame.may_be_arriving:
            deadline = lease_now_s() + min(RETRY_MAX_S, frame.left_s / 4)
            shard = await self._receiver.arrival(frame.key, deadline)
        if shard is None:
            return None
        if served.method.read_only and self._states is not None:
            await self._states.wait_before_read(shard)
        if served.is_plain:
            depth = 0 if frame.chain is None else -frame.chain[1]
            call.turn = self._thread_limits.turn(depth, frame.key)
            await call.turn.wait()
        while not self._pacer.admits_step():
            await self._pacer.enter()
        return self._lookups.admitting(frame.key, frame.chain)

    def _handling(self, call: Incoming, served: Served, shard: Shard) -> _Steps:
        """Return the steps of the handler and of its save, which are charged to the shard."""
        stores, is_write = None, not served.method.read_only
        if self._states is not None:
            stores = self._states.for_call(shard, is_write=is_write)
        if stores is None and (create := self._participants.new_store_request) is not None:
            stores = create(is_write=is_write)
        if stores is None:
            steps = self._handle(call, served, shard, None)
        else:
            steps = self._handle_and_save(call, served, shard, stores)
        if self._recorder is None:
            return steps
        if (measure := self._measurers.get(shard.key)) is None:
            if len(self._measurers) >= HANDLES_MAX:
                self._measurers.clear()
            measure = self._measurers[shard.key] = self._recorder.measurer(shard)
        return measure(steps)

    async def _handle_and_save(
        self, call: Incoming, served: Served, shard: Shard, stores: StoreRequest
    ) -> _Answer:
        """Encode the answer before the save, so that it shows no later change."""
        async with stores as stored:
            answer = await self._handle(call, served, shard, stored)
            if call.phase is not Phase.BEGUN:
                return answer
            try:
                is_success = answer[0] is Outcome.RETURNED
                await stores.wait(is_success=is_success, read_timeout_s=call.frame.left_s)
            except Exception as error:
                is_unknown = isinstance(error, errors.OutcomeUnknown)
                text = f"the handler has run, but its save has not succeeded: {_text(error)}"
                call.fail(Outcome.UNKNOWN if is_unknown else Outcome.NOT_SAVED, text)
                raise
            # The save is confirmed, even if the value is lost before the use has ended.
            call.answer(*answer)
        return answer

    async def _handle(self, call: Incoming, served: Served, shard: Shard, stored: Any) -> _Answer:
        handler = self._with_inputs(served, shard, stored) if served.inputs else served.handler
        if call.is_over:
            return Outcome.REJECTED, b""
        call.phase = Phase.BEGUN
        try:
            if call.turn is None:
                value = await handler(shard, call.request)
            else:
                handle = partial(handler, shard, call.request)
                value = await self._call_in_thread(shard, handle, call.turn)
        except served.method.raises as error:
            if isinstance(error, errors.ShardCoordinatorError):
                raise
            return Outcome.RAISED, encode_value(describe_error(error))
        except (SystemExit, asyncio.CancelledError) as error:  # the first would end the event loop
            if is_cancelling():
                raise
            raise RuntimeError(f"{type(error).__name__} in a handler: {error}") from error
        return Outcome.RETURNED, encode_value(value)

    def _with_inputs(self, served: Served, shard: Shard, stored: Any) -> Callable[..., Any]:
        if stored is not None:
            inputs = {name: stored if name == "stored" else stored.value for name in served.inputs}
        else:
            inputs = {} if self._states is None else {"state": self._states.value(shard)}
        return partial(served.handler, **inputs)

    async def _call_in_thread(self, shard: Shard, handle: Callable[[], Any], turn: Turn) -> Any:
        if self._recorder is not None:
            handle = partial(self._recorder.call, shard, handle)
        try:
            value = await self._threads.run(partial(call_job, handle))
        finally:
            turn.end()  # a call that waits for its save needs no thread
        return await value if inspect.isawaitable(value) else value

    def _fail(self, call: Incoming, served: Served, error: Exception) -> None:
        if call.phase is Phase.BEGUN:
            call.fail(Outcome.FAILED, _text(error))
        elif isinstance(error, errors.Misdirected | errors.FencedOut | errors.LeaseLost):
            call.fail(Outcome.REJECTED, str(error))
            return
        else:
            call.fail(Outcome.NO_STATE, _text(error))
        name = served.method.name
        if self._log_throttle.allows(lease_now_s(), name):
            _log.warning("call_failed method=%s shard=%r", name, call.frame.key, exc_info=error)


def _text(error: Exception) -> str:
    return redacted(error_text(error))
