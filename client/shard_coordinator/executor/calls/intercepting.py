"""The stage that runs an executor's interceptors around the later stages of a call.

They run inside the call's use of the stores, so the answer also waits for what they change, and for
the handler's changes if they replace its crash with a declared error.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator.executor.calls.handlers import result_of_error
from shard_coordinator.executor.calls.incoming import Incoming, Phase, Result
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.executor.calls.saves import Handle
from shard_coordinator.link.call_frames import Answer, Outcome
from shard_coordinator.link.call_texts import decode_texts
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.interceptors import Call, OwnerInterceptor, unusable
from shard_coordinator.routing.methods import error_of
from shard_coordinator.routing.streams import declaration_of


def intercepted(interceptors: tuple[OwnerInterceptor, ...], inner: Handle) -> Handle:
    """Return `inner` inside the interceptors, of which the first is the outermost."""
    return partial(_intercept, interceptors, inner) if interceptors else inner


async def _intercept(  # noqa: PLR0917 - those of a `Handle`
    interceptors: tuple[OwnerInterceptor, ...],
    inner: Handle,
    call: Incoming,
    served: Served,
    shard: Shard,
    stored: Any,
) -> Result:
    metadata = decode_texts(call.frame.metadata)
    about = Call(
        shard.namespace,
        shard.key,
        declaration_of(served.method),
        call.request,
        metadata,
        shard,
        call.delivery is not None,
    )
    later = _LaterStages(call, served, partial(inner, call, served, shard, stored))
    try:
        return await _inside(interceptors, about, later.run)
    except BaseException as error:
        if error is not later.error:  # an interceptor's own counts as the handler's
            call.phase = Phase.BEGUN
            later.result = result_of_error(call, served, error)
        if later.result is None:
            raise
        return later.result
    finally:
        later.error = call.raised = None  # their tracebacks refer to both


class _LaterStages:
    """Shows the outcome of the later stages to the interceptors, as a return or as an error."""

    __slots__ = ("_call", "_run", "_served", "error", "result")

    def __init__(
        self, call: Incoming, served: Served, run: Callable[[], Awaitable[Result]]
    ) -> None:
        self._call: Final = call
        self._served: Final = served
        self._run: Final = run
        self.result: Result | None = None
        self.error: BaseException | None = None

    async def run(self) -> Result:
        call = self._call
        call.keeps_raised = True
        try:
            self.result = await self._run()
        except BaseException as error:
            self.error = error
            raise
        if self.result[0] is Outcome.REJECTED:
            self.error = errors.TimedOut("the call was given up before its handler began")
        elif self.result[0] is Outcome.RAISED:  # a repeat has only the first call's answer
            answer = Answer(0, *self.result)
            self.error = call.raised or error_of(self._served.method, call.frame.key, answer)
        if self.error is not None:
            raise self.error
        return self.result


async def _inside(
    interceptors: tuple[OwnerInterceptor, ...], call: Call, run: Callable[[], Awaitable[Result]]
) -> Result:
    """Like nested `with` statements, except that none can suppress an error."""
    if not interceptors:
        return await run()
    manager: Any = interceptors[0](call)
    if is_async := isinstance(manager, AbstractAsyncContextManager):
        await manager.__aenter__()
    elif isinstance(manager, AbstractContextManager):
        manager.__enter__()
    else:
        raise unusable(interceptors[0], manager, "a context manager")
    failure: tuple[Any, Any, Any] = None, None, None
    try:
        return await _inside(interceptors[1:], call, run)
    except BaseException as error:
        failure = type(error), error, error.__traceback__
        raise
    finally:
        if is_async:
            await manager.__aexit__(*failure)
        else:
            manager.__exit__(*failure)
        del failure
