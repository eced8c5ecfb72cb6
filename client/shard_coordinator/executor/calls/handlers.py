"""The stage that calls a method's handler, and encodes its response or declared error."""

import asyncio
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator._support.frameworks.calls import call_job
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.exits import pass_exit_on
from shard_coordinator._support.user_code.reused_threads import ReusedThreads
from shard_coordinator.executor.calls.incoming import Incoming, Phase, Result
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.executor.calls.threads import Turn
from shard_coordinator.executor.states import ShardStates
from shard_coordinator.link.call_frames import Outcome, encode_value
from shard_coordinator.ownership.load import LoadRecorder
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.values.errors import describe_error


class _Bound(partial[Any]):
    """A handler with arguments. An error tracker could not remove secrets from their `repr`."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<a handler with its arguments>"


class Handlers:
    """Calls the handlers of one executor, on its event loop or in threads."""

    def __init__(self, states: ShardStates[Any] | None, recorder: LoadRecorder | None) -> None:
        self._states: Final = states
        self._recorder: Final = recorder
        self._threads: Final = ReusedThreads(waits_if_cancelled=True)

    def close(self) -> None:
        """End the idle threads."""
        self._threads.close()

    async def handle(self, call: Incoming, served: Served, shard: Shard, stored: Any) -> Result:
        """Begin the handler, unless its call was refused or dropped while it waited."""
        handler = self._with_inputs(served, shard, stored) if served.inputs else served.handler
        if call.is_over:
            return Outcome.REJECTED, b""
        call.phase = Phase.BEGUN
        try:
            if call.stream is not None:
                return await call.stream.run(handler(shard, call.request), served.responses.encode)
            if call.turn is None:
                value = await handler(shard, call.request)
            else:
                handle = _Bound(handler, shard, call.request)
                value = await self._call_in_thread(shard, handle, call.turn)
        except BaseException as error:
            if (result := result_of_error(call, served, error)) is None:
                raise
            return result
        return Outcome.RETURNED, served.responses.encode(value)

    def _with_inputs(self, served: Served, shard: Shard, stored: Any) -> Callable[..., Any]:
        if stored is not None:
            inputs = {name: stored if name == "stored" else stored.value for name in served.inputs}
        else:
            inputs = {} if self._states is None else {"state": self._states.value(shard)}
        return _Bound(served.handler, **inputs)

    async def _call_in_thread(self, shard: Shard, handle: Callable[[], Any], turn: Turn) -> Any:
        if self._recorder is not None:
            handle = partial(self._recorder.call, shard, handle)
        try:
            value = await self._threads.run(partial(call_job, handle))
        finally:
            turn.end()  # a call that waits for its save needs no thread
        return await value if inspect.isawaitable(value) else value


def result_of_error(call: Incoming, served: Served, error: BaseException) -> Result | None:
    """Return the result of a handler that has raised a declared error, or else None."""
    if isinstance(error, SystemExit | asyncio.CancelledError) and not is_cancelling():
        pass_exit_on(error)
        raise RuntimeError(f"{type(error).__name__} in a handler: {error}") from error
    if isinstance(error, errors.ShardCoordinatorError) or not isinstance(
        error, served.method.raises
    ):
        return None
    if call.keeps_raised:
        call.raised = error
    return Outcome.RAISED, encode_value(describe_error(error))
