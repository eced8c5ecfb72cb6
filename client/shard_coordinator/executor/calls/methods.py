"""The methods that an executor serves."""

import inspect
import math
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from typing import Any, Concatenate, Final, Protocol, overload

from shard_coordinator._support.signatures import signature_of
from shard_coordinator._support.user_code.callbacks import is_async
from shard_coordinator.link.call_frames import STREAM_SUFFIX
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.methods import Method, codecs_of
from shard_coordinator.routing.streams import Opening

_SHARD_CALLS_MAX: Final = 1_000
_SHARD_STREAMS_MAX: Final = 20_000
MESSAGE_TIMEOUT_S: Final = 60.0
MESSAGE_RETRY_S: Final = 86_400.0
_INPUTS: Final = ("state", "stored")


class Register[Q, R](Protocol):
    """What `Executor.serve` returns. It registers a handler, and returns it unchanged."""

    @overload
    def __call__[**P](
        self, handler: Callable[Concatenate[Shard, Q, P], Coroutine[Any, Any, R]], /
    ) -> Callable[Concatenate[Shard, Q, P], Coroutine[Any, Any, R]]: ...

    @overload
    def __call__[**P](
        self, handler: Callable[Concatenate[Shard, Q, P], R], /
    ) -> Callable[Concatenate[Shard, Q, P], R]: ...


class RegisterStream[Q, I](Protocol):
    """The same for a `Stream`."""

    def __call__[**P](  # noqa: D102 - see the class
        self, handler: Callable[Concatenate[Shard, Q, P], AsyncIterator[I]], /
    ) -> Callable[Concatenate[Shard, Q, P], AsyncIterator[I]]: ...


class Served:
    """A method's handler, and its calls in progress."""

    def __init__(
        self,
        method: Method[Any, Any],
        handler: Callable[..., Any],
        limit: int | None,
        shard_limit: int | None,
        *,
        while_stopping: bool = False,
        message_timeout_s: float = MESSAGE_TIMEOUT_S,
        message_retry_s: float = MESSAGE_RETRY_S,
    ) -> None:
        self.is_stream: Final = isinstance(method, Opening)
        if self.is_stream and while_stopping:
            raise TypeError("`while_stopping` is for methods; a stream runs until its shard stops")
        if shard_limit is None:
            shard_limit = _SHARD_STREAMS_MAX if self.is_stream else _SHARD_CALLS_MAX
        if limit is not None:
            _check_limit("max_calls", limit)
        _check_limit("max_calls_per_shard", shard_limit)
        if not 0 < message_timeout_s < math.inf:
            raise ValueError(f"message_timeout_s must be above 0, got {message_timeout_s!r}")
        if not message_retry_s >= 0:
            raise ValueError(f"message_retry_s must be at least 0, got {message_retry_s!r}")
        self.method: Final = method
        self.names: Final = (method.name, *method.former_names)
        self.requests, self.responses = codecs_of(method)
        self.sent_name: Final = method.name + STREAM_SUFFIX * self.is_stream
        self.handler: Final = handler
        self.inputs: Final = _inputs_of(handler, method)
        self.is_plain: Final = not (self.is_stream or is_async(handler))
        self.what: Final = f"a call of {method.name}"
        self.limit: Final = limit
        self.shard_limit: Final = shard_limit
        self.while_stopping: Final = while_stopping
        self.message_timeout_s: Final = message_timeout_s
        self.message_retry_s: Final = message_retry_s
        self.count = 0
        self.counts: Final[dict[str, int]] = {}  # by shard


def has_once(served: Mapping[str, Served]) -> bool:
    """Whether one of the methods has `once=True`."""
    return any(one.method.once for one in served.values())


def _check_limit(name: str, value: object) -> None:
    if not isinstance(value, int) or value < 1:
        raise ValueError(f"{name} must be a whole number of at least 1, got {value!r}")


def _inputs_of(handler: Callable[..., Any], method: Method[Any, Any]) -> tuple[str, ...]:
    """Return the inputs that the handler names after the request. Raises TypeError."""
    what = f"the handler of {method.name!r}"
    if isinstance(method, Opening):  # a thread could not be cancelled
        if not any(map(inspect.isasyncgenfunction, (handler, inspect.unwrap(handler)))):
            raise TypeError(f"{what} must be an async generator")
    elif inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError(f"{what} cannot be a generator, unless you declare it as a `Stream`")
    try:
        signature = signature_of(handler)
    except ValueError:  # a function in C may have none
        return ()
    names = list(signature.parameters)
    # A request with content may itself be named `state`.
    if names[1:] and names[1] in _INPUTS and codecs_of(method)[0].is_empty:
        raise TypeError(f"{what} must take the shard and the request before `{names[1]}`")
    inputs = tuple(name for name in names[2:] if name in _INPUTS)
    try:
        signature.bind(None, None, **dict.fromkeys(inputs))
    except TypeError as error:
        raise TypeError(
            f"{what} must take the shard and the request, and may take `state` and `stored`"
            f" ({error})"
        ) from None
    return inputs
