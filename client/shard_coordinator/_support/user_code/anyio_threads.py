"""The hook that follows anyio's threads, in which Starlette and FastAPI run plain functions.

It measures them, and tells a shard's run or a job of each call. Before 4.17, anyio leaves the
thread running when asyncio cancels its task, and the next owner would start beside it.

Those threads bypass `loop.run_in_executor`, so the hook wraps `anyio.to_thread.run_sync`. A tracer
may wrap that too, and nothing shows whether its wrapper calls ours. Wrapping whatever is not ours
could build an endless chain. Once installed, the hook is therefore installed again only if anyio's
own function is back, as when a tracer has restored it.

From 4.17, anyio holds a cancellation until the thread has ended. A task's `finally` therefore
cannot be what tells that thread to end.
"""

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from types import FunctionType
from typing import Any, Final

from shard_coordinator._support.contexts import current_run, on_pool_call
from shard_coordinator._support.green_threads import running_loop
from shard_coordinator._support.user_code.thread_cpu import charged_as_caller

_PACKAGE: Final = "anyio"
_MODULE: Final = "anyio.to_thread"
_ABANDONING_OPTIONS: Final = ("abandon_on_cancel", "cancellable")  # the second is the older name


class _WrappedFunction:
    """Calls a wrapper in place of a function. Tracers can read the function's name as before."""

    __slots__ = ("__wrapped__", "_wrapper")

    def __init__(self, function: Callable[..., Any], wrapper: Callable[..., Any]) -> None:
        self.__wrapped__, self._wrapper = function, wrapper

    def __call__(self, *args: Any) -> Any:
        return self._wrapper(*args)

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self.__wrapped__, attribute)


def _wrap(previous: Any) -> Any:
    @functools.wraps(previous)
    async def run_sync(func: Any, *args: Any, **options: Any) -> Any:
        charged = charged_as_caller(func)
        is_abandoned_on_purpose = any(map(options.get, _ABANDONING_OPTIONS))
        with (
            contextlib.nullcontext(charged) if is_abandoned_on_purpose else _followed(func, charged)
        ) as wrapper:
            function = func if wrapper is func else _WrappedFunction(func, wrapper)
            return await previous(function, *args, **options)

    return run_sync


@contextlib.contextmanager
def _followed(func: object, charged: Callable[..., Any]) -> Iterator[Callable[..., Any]]:
    """Yield the function for the thread. The block must await its call."""
    run, on_call, loop = current_run.get(), on_pool_call.get(), running_loop()
    if loop is None or (run is None and on_call is None):  # anyio may run on Trio
        yield charged
        return
    call, result = Future[None](), loop.create_future()

    def run_function(*args: Any) -> Any:
        if not call.set_running_or_notify_cancel():
            return None
        try:
            return charged(*args)
        finally:
            call.set_result(None)

    if on_call is not None:
        on_call(call, result)
    if run is not None:
        run.add_thread_call(call, func, result, is_awaited=True)
    try:
        yield run_function
    finally:
        call.cancel()  # has no effect once the function runs
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            if call.done():
                result.set_result(None)
            else:
                result.cancel()


class _AnyioHook:
    """One wrapper for all event loops of the process."""

    def __init__(self) -> None:
        self._wrapper: Any = None

    def install(self) -> None:
        """Wrap the function, if the program has imported anyio."""
        module: Any = sys.modules.get(_MODULE)
        if module is None and _PACKAGE in sys.modules:  # it would load the module at the first call
            module = importlib.import_module(_MODULE)
        function = getattr(module, "run_sync", None)  # another thread may be importing the module
        if function is None or function is self._wrapper:
            return
        is_anyios = type(function) is FunctionType and function.__globals__ is vars(module)
        if is_anyios or self._wrapper is None:
            self._wrapper = module.run_sync = _wrap(function)

    def remove(self) -> None:
        """Restore the function, unless other code has wrapped ours."""
        module: Any = sys.modules.get(_MODULE)
        function: Any = getattr(module, "run_sync", None)
        is_ours = self._wrapper is not None and function is self._wrapper
        if is_ours:
            module.run_sync, self._wrapper = function.__wrapped__, None


anyio_hook: Final = _AnyioHook()
