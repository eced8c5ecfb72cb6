"""Finds the layers that Starlette, FastAPI and Litestar put around a middleware.

A forwarded request must pass through them in its owner: they route it, and handle its exceptions.

Users' middleware must run once per request. The owner therefore enters the application at the top
only if nothing but the framework's own layers is outside `ShardMiddleware`.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from shard_coordinator.asgi.base.messages import App, Receive, Scope, Send
from shard_coordinator.asgi.base.record import own_record
from shard_coordinator.asgi.servers.aborts import AbortGuard

RunLifespan = Callable[[App, Scope, Receive, Send], Awaitable[None]]

_LAYERS_MAX: Final = 100


def is_outermost_in_starlette(app: object, namespace: str) -> bool:
    """Whether `app` has only its own layers around the middleware of this namespace."""
    return _namespaces(app)[:1] == [namespace]


def guard_outer_layers(app: Any, namespace: str) -> None:
    """Put an `AbortGuard` around a Starlette application that has middleware outside ours."""
    has_outer_layers = namespace in _namespaces(app)[1:]
    stack = getattr(app, "middleware_stack", None)
    if has_outer_layers and stack is not None and not isinstance(stack, AbortGuard):
        app.middleware_stack = AbortGuard(stack)


def _namespaces(app: object) -> list[object]:
    """Return the `namespace` option of each of a Starlette application's layers, from outside."""
    layers = getattr(app, "user_middleware", None) or ()
    return [getattr(layer, "kwargs", {}).get("namespace") for layer in layers]


def find_litestar(inner: Any) -> Any:
    """Return the Litestar application if `inner` is one of its routes, and otherwise None."""
    for _ in range(_LAYERS_MAX):
        route: Any = getattr(inner, "__self__", None)
        if type(route).__module__.startswith("litestar.routes"):
            handlers = getattr(route, "route_handlers", None) or [route.route_handler]
            return handlers[0].app
        if type(inner).__module__ == "litestar.app" or not hasattr(inner, "app"):
            break
        inner = inner.app
    return None


def share_lifespan[T](litestar: Any, namespace: str, middleware: T, run: RunLifespan) -> T:
    """Pass Litestar's lifespan through the namespace's first middleware, and return that one.

    Litestar creates one middleware per route and gives none of them the lifespan. Its shutdown
    hooks are no substitute, because they run after its database pools have closed.
    """
    first: dict[str, T] = getattr(litestar.asgi_router, "first_middleware", {})
    if namespace not in first:
        first[namespace] = middleware
        litestar.asgi_router = _LitestarRouter(litestar, first, run)
    return first[namespace]


class _LitestarRouter:
    """Wraps a Litestar application's router, which handles its lifespan."""

    def __init__(self, app: Any, first_middleware: object, run: RunLifespan) -> None:
        self.first_middleware: Final = first_middleware
        self._app: Final = app
        self._router: Final = app.asgi_router
        self._run: Final = run

    def __getattr__(self, name: str) -> Any:
        return getattr(self._router, name)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        own_record(scope).server_path = scope["path"]
        await self._router(scope, receive, send)

    async def lifespan(self, receive: Receive, send: Send) -> None:
        await self._run(self._run_inner, {"type": "lifespan", "app": self._app}, receive, send)

    async def _run_inner(self, _scope: Scope, receive: Receive, send: Send) -> None:
        await self._router.lifespan(receive=receive, send=send)
