"""Synchronous handlers that serve both ordinary requests (`Pipeline`) and the `FastPath`.

Such a handler returns a `Result`, and each path acts on it in its own way. After a `Wait`, a
`Defer` or an exception it may be called again for the same request, so in those cases it must not
have changed any state.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import update_wrapper
from typing import Any, NamedTuple

from aiohttp import web
from msgspec import Struct

from coordinator.api.dispatch.context import BaseContext, RequestContext
from coordinator.core.state.namespace import NamespaceState
from coordinator.store.watches import Topic


class Reply(Struct, frozen=True):
    """Respond 200 with a record."""

    record: object
    namespace: NamespaceState | None = None
    """For a local read: the source of the freshness headers."""


class EncodedReply(NamedTuple):
    """Respond 200 with a body that is already encoded."""

    body: bytes
    headers: Mapping[str, str]
    namespace: NamespaceState


class Wait(NamedTuple):
    """Rerun the handler once the watched state passes `revision`; respond 304 after `wait_s`."""

    topic: Topic
    revision: int
    wait_s: float
    namespace: NamespaceState


class Defer(NamedTuple):
    """Continue in a task, for example to commit. The fast path hands such a request to aiohttp."""

    run: Callable[[RequestContext[Any]], Awaitable[web.Response | None]]
    """Returns the response, or None to have the handler called again."""


Result = Reply | EncodedReply | Wait | Defer


class SharedHandler:
    """Decorates a synchronous handler, which puts its route on the fast path.

    The handler decodes the body itself. If the route requires the leader, leadership is confirmed
    before the handler is called.
    """

    def __init__(self, handle: Callable[[BaseContext], Result]) -> None:
        self.handle = handle
        update_wrapper(self, handle)

    async def __call__(self, ctx: RequestContext[Any]) -> web.Response:
        """Run the handler on the ordinary path."""
        has_waited = False
        while True:
            result = self.handle(ctx)
            if isinstance(result, Reply):
                if result.namespace is None:
                    return ctx.respond(result.record)
                return ctx.respond_read(result.record, result.namespace)
            if isinstance(result, EncodedReply):
                headers = {**result.headers, **ctx.freshness(result.namespace)}
                return ctx.respond_bytes(result.body, 200, headers)
            if isinstance(result, Wait):
                topic, revision, wait_s, namespace = result
                if has_waited or not await ctx.app.polls.changed(
                    ctx.request, topic, revision, wait_s
                ):
                    return web.Response(status=304, headers=ctx.freshness(namespace))
                has_waited = True
            elif (response := await result.run(ctx)) is not None:
                return response
