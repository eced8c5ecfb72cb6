"""Takes each call through its stages. `Stages._run` shows them in order."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.executor.calls.admission import Admission
from shard_coordinator.executor.calls.decoding import decode
from shard_coordinator.executor.calls.failures import Failures, answer_without_result
from shard_coordinator.executor.calls.handlers import Handlers
from shard_coordinator.executor.calls.incoming import Incoming, Result
from shard_coordinator.executor.calls.intercepting import intercepted
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.executor.calls.repeats import with_repeats
from shard_coordinator.executor.calls.saves import Saves
from shard_coordinator.executor.calls.traces import CallTrace
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.executor.states import ShardStates
from shard_coordinator.ownership.load import HANDLES_MAX, LoadRecorder
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.interceptors import OwnerInterceptor
from shard_coordinator.routing.receipts import Receiver
from shard_coordinator.routing.tracing.tracers import Tracers

type _Steps = Coroutine[Any, Any, Result]


class Stages:
    """The calls in progress at one executor."""

    def __init__(
        self,
        served: Mapping[str, Served],
        runner: ShardRunner,
        receiver: Receiver,
        states: ShardStates[Any] | None,
        recorder: LoadRecorder | None,
        *,
        namespace: str,
        interceptors: tuple[OwnerInterceptor, ...],
    ) -> None:
        self._admission: Final = Admission(served, runner, receiver, states)
        self.counts: Final = self._admission.counts
        self._handlers: Final = Handlers(states, recorder)
        handle = with_repeats(served, states, self._handlers.handle)
        self._handle: Final = intercepted(interceptors, handle)
        self._saves: Final = Saves(states, runner.participants)
        self._failures: Final = Failures()
        self._recorder: Final = recorder
        self._measurers: Final[dict[str, Callable[[_Steps], _Steps]]] = {}
        self._loop: Final = asyncio.get_running_loop()
        self._pacer: Final = runner.pacer
        self._context: Final = shared_context()
        self._context.run(self._pacer.claim_context)
        self._namespace: Final = namespace
        self.tracers: Final = Tracers()

    def begin(self, call: Incoming) -> None:
        """Refuse the call, or run it. A handler that never waits has ended when this returns."""
        if (served := self._admission.accept(call)) is None:
            return
        if self.tracers.libraries:
            trace = CallTrace(self.tracers, self._namespace, call, served)
            run = trace.run(self._run, call, served)
        else:
            run = self._run(call, served)
        task = asyncio.Task(run, loop=self._loop, context=self._context.copy(), eager_start=True)
        if not task.done():
            self._admission.follow(call, served, task)

    async def _run(self, call: Incoming, served: Served) -> None:
        """Admit, decode, intercept, look up a repeat, handle, save and answer, as needed."""
        admission, handle = self._admission, self._handle
        try:
            shard = admission.at_once(call, served) or await admission.wait(call, served)
            if shard is None or not decode(call, served, self.counts):
                return
            with admission.enter(call, served, shard) as request:
                if (stores := self._saves.stores_of(served, shard)) is None:
                    steps = handle(call, served, shard, None)
                else:
                    steps = self._saves.handle_and_save(call, served, shard, stores, handle)
                if self._recorder is not None:
                    steps = self._measured(steps, shard, self._recorder)
                try:
                    waiter = steps.send(None)  # admission has paced this first step
                except StopIteration as end:
                    outcome, value = end.value
                else:
                    call.entered = request
                    outcome, value = await self._pacer.later_steps(steps, waiter)
            call.answer(outcome, value)
        except Exception as error:  # noqa: BLE001 - user code, or a store
            self._failures.answer(call, served, error)
        finally:
            if not call.is_over:
                answer_without_result(call)
            if call.task is not None or call.turn is not None:
                admission.release(call, served)

    def _measured(self, steps: _Steps, shard: Shard, recorder: LoadRecorder) -> _Steps:
        """Charge the CPU of the handler and of its save to the shard."""
        if (measure := self._measurers.get(shard.key)) is None:
            if len(self._measurers) >= HANDLES_MAX:
                self._measurers.clear()
            measure = self._measurers[shard.key] = recorder.measurer(shard)
        return measure(steps)

    async def close(self) -> None:
        """Begin no more calls, and cancel those that have outlived their shards."""
        self._admission.close()
        self._handlers.close()
        await cancel_tasks(self._admission.tasks)
