"""Interceptors: context managers around each typed call. This module runs those of a router.

A context manager can neither skip a handler nor run it twice, and it fits `ask_many` too. On both
sides, a call has context variables of its own, so nothing that an interceptor sets outlives it.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from shard_coordinator.errors import ShardCoordinatorError, StreamInterrupted
from shard_coordinator.link.call_texts import encode_texts
from shard_coordinator.routing.methods import Method
from shard_coordinator.routing.streams import Stream, declaration_of
from shard_coordinator.routing.tracing.spans import Span
from shard_coordinator.routing.tracing.tracers import Tracers, report_fault

if TYPE_CHECKING:  # a router does not load it
    from shard_coordinator.ownership.shard import Shard

type _Shard = Shard  # an alias is evaluated lazily, so that `Call` has a signature without it


@dataclass(frozen=True, slots=True, repr=False)
class Call:
    """What an interceptor gets; see `interceptors` of `Router` and `Executor`."""

    namespace: str
    key: str
    method: Method[Any, Any] | Stream[Any, Any]
    request: Any
    metadata: dict[str, str]
    """Up to 32 KiB of texts, which the router's interceptors fill, and the executor's read."""
    shard: _Shard | None = None
    """None at the caller."""
    is_message: bool = False
    """Whether it comes from `send`. It has then passed no router, and has no metadata."""

    def __repr__(self) -> str:
        """Error trackers upload this, and the metadata may have a token."""
        return f"<Call {self.namespace}/{self.method.name} for {self.key!r}>"


type Interceptor = Callable[[Call], AbstractContextManager[object]]
type OwnerInterceptor = Interceptor | Callable[[Call], AbstractAsyncContextManager[object]]


def checked[T](interceptors: Iterable[T]) -> tuple[T, ...]:
    """Return the value of an option `interceptors`. Raises TypeError."""
    if isinstance(interceptors, Iterable) and all(map(callable, found := tuple(interceptors))):
        return found
    raise TypeError(f"`interceptors` must be a list of functions, got {interceptors!r:.100}")


def unusable(interceptor: object, manager: object, kind: str) -> TypeError:
    """Return the error for an interceptor that has returned something else than it must."""
    if asyncio.iscoroutine(manager):
        manager.close()
    return TypeError(
        f"the interceptor {interceptor!r} must return {kind}, as with `contextlib.contextmanager`,"
        f" got {type(manager).__name__}"
    )


class CallerInterceptors:
    """One router's tracers and interceptors."""

    def __init__(self, namespace: str, interceptors: tuple[Interceptor, ...]) -> None:
        self._namespace: Final = namespace
        self._interceptors: Final = interceptors
        self._tracers: Final = Tracers()
        self.are_used = False
        self.find_tracers()

    def find_tracers(self) -> None:
        """Use those that the program has set up by now."""
        self._tracers.find()
        self.are_used = bool(self._interceptors or self._tracers.libraries)

    def begin(self, key: str, method: Method[Any, Any], request: object) -> CallerScope:
        """Enter them for a call. Raises what an interceptor raises."""
        scope, call = CallerScope(), Call(self._namespace, key, declaration_of(method), request, {})
        try:
            if self._tracers.libraries:
                scope.enter(partial(_ClientSpan, self._tracers, scope), call)
            for interceptor in self._interceptors:
                scope.enter(interceptor, call)
            scope.metadata = encode_texts(call.metadata)
        except BaseException as error:
            scope.end(error)
            raise
        return scope


class _ClientSpan:
    """It is no generator, because `contextlib` assigns to an error, which may be frozen."""

    __slots__ = ("_scope", "_span", "_traced")

    def __init__(self, tracers: Tracers, scope: CallerScope, call: Call) -> None:
        self._scope: Final = scope
        self._span: Final = Span(f"{call.namespace}/{call.method.name}", call.key, {})
        self._traced: Final = tracers.client(self._span)

    def __enter__(self) -> None:
        self._traced.__enter__()
        try:
            self._scope.trace = encode_texts(self._span.headers)
        except (TypeError, ValueError) as error:
            report_fault(error)

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        span = self._span
        if error is None:
            span.status = "OK"
        elif isinstance(error, StreamInterrupted):  # as by each move
            span.status = "INTERRUPTED"
        elif isinstance(error, Exception):
            reason = error.reason if isinstance(error, ShardCoordinatorError) else ""
            span.status, span.failure = reason.upper() or "ERROR", type(error).__qualname__
        self._traced.__exit__()


class CallerScope:
    """The open interceptors of one call, and the texts that they send with it."""

    __slots__ = ("_context", "_open", "metadata", "trace")

    def __init__(self) -> None:
        self._context: Final = contextvars.copy_context()
        self._open: Final[list[AbstractContextManager[object]]] = []
        self.metadata = self.trace = b""

    def enter(self, interceptor: Interceptor, call: Call) -> None:
        """Begin an interceptor inside the others."""
        manager = self._context.run(interceptor, call)
        if not isinstance(manager, AbstractContextManager):
            raise unusable(interceptor, manager, "a plain context manager")
        self._context.run(manager.__enter__)
        self._open.append(manager)

    def end(self, error: BaseException | None) -> None:
        """End the interceptors. Raises the error with which one has replaced the outcome.

        None can suppress an error, because the call has no result.
        """
        try:
            while self._open:
                failure = (
                    (None,) * 3 if error is None else (type(error), error, error.__traceback__)
                )
                self._context.run(self._open.pop().__exit__, *failure)
        except BaseException as replacement:
            self.end(replacement)
            raise

    def end_with[T](self, result: Callable[[], T]) -> T:
        """End the interceptors with the outcome of this function, and pass that on."""
        try:
            value = self._context.run(result)  # a response's type may read its caller's variables
        except BaseException as error:
            self.end(error)
            raise
        self.end(None)
        return value

    def abandon(self) -> None:
        """End the interceptors of a call whose caller has left."""
        with contextlib.suppress(Exception, asyncio.CancelledError):  # the caller has its own
            self.end(asyncio.CancelledError())
