"""The stage that looks up a repeat, and runs a handler with `once` as a transaction.

Only an executor that serves such a method has this stage.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator.executor.calls.failures import is_undecided, text_of
from shard_coordinator.executor.calls.gates import Gates, Place, as_reader
from shard_coordinator.executor.calls.incoming import Incoming, Phase, Result
from shard_coordinator.executor.calls.kept_values import keeps_value
from shard_coordinator.executor.calls.methods import Served, has_once
from shard_coordinator.executor.calls.receipts import Receipt
from shard_coordinator.executor.calls.saves import Handle
from shard_coordinator.executor.states import ShardStates
from shard_coordinator.link.call_frames import Outcome
from shard_coordinator.ownership.messages import CallReceipt, Change, OnceStore
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.ownership.work import is_refusal
from shard_coordinator.routing.repeats import may_run_again

_CONFLICTS_MAX: Final = 3  # with tasks and jobs; each run repeats the handler's other effects
_GIVEN_UP: Final = Outcome.REJECTED, b""
_KEEPS_VALUE: Final = (
    "the state keeps the stored value itself, which no transaction can undo; let it keep `stored`,"
    " and read `stored.value` each time"
)


class _UncommittedError(Exception):
    """Ends a transaction that must save nothing, and whose call has this result."""

    def __init__(self, result: Result) -> None:
        self.result: Final = result


def with_repeats(
    served: Mapping[str, Served], states: ShardStates[Any] | None, inner: Handle
) -> Handle:
    """Return `inner` inside this stage, if the executor needs that."""
    if states is None or states.once_store is None or not has_once(served):
        return inner
    return _Repeats(states, states.once_store, inner).handle


class _Repeats:
    def __init__(self, states: ShardStates[Any], store: OnceStore, inner: Handle) -> None:
        self._states: Final = states
        self._store: Final = store
        self._inner: Final = inner
        self._gates: Final[Gates] = {}

    async def handle(self, call: Incoming, served: Served, shard: Shard, stored: Any) -> Result:
        """See `Handle`. A call with `once` has been saved when this returns."""
        if served.method.read_only or served.is_stream:
            return await as_reader(self._gates, shard, self._inner(call, served, shard, stored))
        place = Place(self._gates, shard, is_alone=served.method.once)
        try:
            if served.method.once:
                return await self._handle_once(call, served, shard, place)
            if not await place.enter(call):
                return _GIVEN_UP
            return await self._inner(call, served, shard, stored)
        finally:
            place.leave()

    async def _handle_once(
        self, call: Incoming, served: Served, shard: Shard, place: Place
    ) -> Result:
        try:
            async with self._store.change(shard) as change:
                receipt = None
                if call.delivery is not None:
                    change.take(call.delivery.inbox, call.delivery.message)
                elif call.frame.id is not None:
                    receipt = Receipt(call, served.method, call.frame.id)
                    if (saved := await change.look_up(served.names, receipt.id)) is not None:
                        return receipt.result_from(saved)
                if not await place.enter(call):
                    return _GIVEN_UP
                stored = self._stored_input(call, shard, change)
                run = _Run(call, served, change, place, receipt)
                return await run.commit(lambda: self._inner(call, served, shard, stored))
        except _UncommittedError as end:
            return end.result
        except errors.ShardCoordinatorError as error:
            if call.phase is Phase.BEGUN and _is_of_stop(error):  # so that the router repeats it
                raise errors.OutcomeUnknown(f"it was interrupted: {error}") from error
            raise

    def _stored_input(self, call: Incoming, shard: Shard, change: Change) -> Any:
        """Return None if the handler's `state` is an object that a generator has yielded."""
        if self._states.is_store or (state := self._states.value(shard)) is change.shared_value:
            return change.stored
        if keeps_value(state, change.shared_value):
            call.phase = Phase.BEGUN  # it counts as the handler's error, which no repeat repairs
            raise TypeError(_KEEPS_VALUE)
        return None


class _Run:
    """The transaction of one call or message."""

    __slots__ = (
        "_call",
        "_change",
        "_is_running",
        "_place",
        "_receipt",
        "_result",
        "_served",
        "_spans",
    )

    def __init__(
        self, call: Incoming, served: Served, change: Change, place: Place, receipt: Receipt | None
    ) -> None:
        self._call: Final = call
        self._served: Final = served
        self._change: Final = change
        self._place: Final = place
        self._receipt: Final = receipt
        self._result: Result = _GIVEN_UP
        self._is_running = False
        self._spans: Final = contextlib.ExitStack()

    async def commit(self, handle: Callable[[], Awaitable[Result]]) -> Result:
        """Run the handler, and save what it has done."""
        call, conflicts_left = self._call, _CONFLICTS_MAX if self._call.delivery is None else 1
        while True:
            try:
                with self._spans:
                    await self._change.run(lambda: self._run(handle), self._note_applied)
            except errors.Contended:
                conflicts_left -= 1
                if not conflicts_left or self._result is _GIVEN_UP:  # the second is the handler's
                    raise
                self._place.release_readers()
                call.request = self._served.requests.decode(call.frame.value)
            else:
                return self._result

    async def _run(
        self, handle: Callable[[], Awaitable[Result]]
    ) -> tuple[CallReceipt | None, bool]:
        """A declared error undoes the changes. It is a call's answer, and the end of a message."""
        call, timer, self._result = self._call, None, _GIVEN_UP
        if call.delivery is not None:
            call.keeps_raised = True
            loop, task = asyncio.get_running_loop(), asyncio.current_task()
            timer = loop.call_later(self._served.message_timeout_s, self._time_out, task)
        self._is_running = True
        try:
            with may_run_again.set(lambda: self._is_running):
                result = outcome, value = await handle()
        except Exception as error:
            if is_undecided(error) and not _is_of_stop(error):  # a repeat would repeat that too
                call.fail(Outcome.FAILED, text_of(error))
            raise
        finally:
            self._is_running = False
            if timer is not None:
                timer.cancel()
        if call.delivery is not None and call.raised is not None:
            call.delivery.error = text_of(call.raised)
        if outcome is Outcome.REJECTED or (outcome is Outcome.RAISED and call.delivery is not None):
            raise _UncommittedError(result)
        if outcome is Outcome.RETURNED:
            self._served.responses.decode(value)  # `CallFailed` must not follow a commit
        self._place.hold_readers()
        self._result = result
        receipt = None if self._receipt is None else self._receipt.with_result(result)
        return receipt, outcome is Outcome.RETURNED

    def _note_applied(self) -> None:
        self._place.leave()
        if self._call.trace is not None:
            self._spans.enter_context(self._call.trace.saving())
        if self._call.delivery is not None:
            self._call.delivery.note_applied()

    def _time_out(self, task: asyncio.Task[Any] | None) -> None:
        """A thread cannot be cancelled, so the key goes on without waiting for the handler."""
        limit_s = self._served.message_timeout_s
        self._change.abandon()
        if self._call.turn is not None:
            self._call.turn.end()
        self._place.leave()
        self._call.fail(
            Outcome.FAILED, f"its handler took over {limit_s:g} s (`message_timeout_s`)"
        )
        if task is not None:
            task.cancel()


def _is_of_stop(error: Exception) -> bool:
    """Whether the error says that the key cannot be changed here any more."""
    return is_refusal(error) or isinstance(error, errors.FencedOut | errors.LeaseLost)
