"""The hook that measures anyio's threads, in which Starlette and FastAPI run plain functions.

Those threads bypass `loop.run_in_executor`, so the hook wraps `anyio.to_thread.run_sync`. A tracer
may wrap that too, and nothing shows whether its wrapper calls ours. Wrapping whatever is not ours
could build an endless chain. Once installed, the hook is therefore installed again only if anyio's
own function is back, as when a tracer has restored it.
"""

import functools
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any, Final

from shard_coordinator._support.user_code.thread_cpu import charged_as_caller

_MODULE: Final = "anyio.to_thread"


class _MeasuredFunction:
    """A function whose CPU is measured. Tracers can read its name as before."""

    __slots__ = ("__wrapped__", "_charged")

    def __init__(self, function: Callable[..., Any], charged: Callable[..., Any]) -> None:
        self.__wrapped__, self._charged = function, charged

    def __call__(self, *args: Any) -> Any:
        return self._charged(*args)

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self.__wrapped__, attribute)


def _wrap(previous: Any) -> Any:
    @functools.wraps(previous)
    async def run_sync(func: Any, *args: Any, **options: Any) -> Any:
        if (charged := charged_as_caller(func)) is not func:
            func = _MeasuredFunction(func, charged)
        return await previous(func, *args, **options)

    return run_sync


class _AnyioHook:
    """One wrapper for all event loops of the process."""

    def __init__(self) -> None:
        self._wrapper: Any = None

    def install(self) -> None:
        """Wrap the function, if the program has imported it."""
        module: Any = sys.modules.get(_MODULE)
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
