"""Builds a node's aiohttp application from the route table."""

import asyncio
import random
from collections.abc import AsyncIterator
from functools import cache
from typing import Final

from aiohttp import web

from coordinator.api.auth.access import AccessControl
from coordinator.api.dispatch.context import AppContext
from coordinator.api.dispatch.pipeline import Pipeline, fallback_handler
from coordinator.api.dispatch.route import HEARTBEAT_BYTES
from coordinator.api.dispatch.router import RouteIndex, to_aiohttp_handler
from coordinator.api.http.body_limits import ResponseBudget
from coordinator.api.http.forward import Forwarder
from coordinator.api.http.long_poll import LongPolls
from coordinator.api.http.response_cache import ResponseCache
from coordinator.api.http.routing_cache import RoutingCache
from coordinator.api.openapi import document
from coordinator.api.routes import ROUTES
from coordinator.api.server.fast_path import FastPath
from coordinator.config.settings import Settings
from coordinator.core.tracking.admission.connection_budget import ConnectionBudget
from coordinator.leader.plan_worker import PlanWorker
from coordinator.leader.service import LeaderService
from coordinator.metrics.collector import NodeMetrics
from coordinator.runtime.clock import Clock, SystemClock
from coordinator.store.store import ReplicatedStore
from shard_coordinator._support.tasks import shielded

APP_CONTEXT: Final = web.AppKey("app_context", AppContext)
ROUTE_INDEX: Final = web.AppKey("route_index", RouteIndex)
FAST_PATH: Final = web.AppKey("fast_path", FastPath)
NAMESPACES: Final = "/v1/namespaces"
"""The prefix of nearly every path."""


def make_app(
    store: ReplicatedStore,
    leader: LeaderService,
    settings: Settings,
    *,
    clock: Clock | None = None,
    rng: random.Random | None = None,
    access: AccessControl | None = None,
) -> web.Application:
    """Build the application. On shutdown, it ends long polls before waiting for other requests."""
    clock = clock or SystemClock()
    rng = rng or random.Random()
    access = access or AccessControl(settings, clock)
    access.count_into(store.stats.rejected)
    budget = ConnectionBudget(settings.limits.connections, settings.limits.watch_waiters)
    polls = LongPolls(store.watches, budget, rng)
    context = AppContext(
        store=store,
        leader=leader,
        settings=settings,
        clock=clock,
        polls=polls,
        forwarder=Forwarder(
            settings.node.name, store.consensus, is_secured=settings.api_url.startswith("https://")
        ),
        metrics=NodeMetrics(store, leader, clock, budget),
        plan_worker=PlanWorker(clock),
        access=access,
        response_cache=ResponseCache(clock),
        routing_cache=RoutingCache(polls.pacer),
        openapi=_LazyDocument().get,
        response_budget=ResponseBudget(
            settings.limits.answer_bytes, settings.limits.answer_timeout_s
        ),
    )
    pipeline = Pipeline(context)
    app = web.Application(client_max_size=HEARTBEAT_BYTES)
    app[APP_CONTEXT] = context
    app[FAST_PATH] = FastPath(context, ROUTES, pipeline.request_ids)
    index = app[ROUTE_INDEX] = RouteIndex(NAMESPACES)
    app.router.register_resource(index)
    for route in ROUTES:
        handler = pipeline.bind(route)
        for method in route.methods:
            if route.path.startswith(f"{NAMESPACES}/"):
                index.register(method, route.pattern, handler)
            else:
                app.router.add_route(method, route.pattern, to_aiohttp_handler(handler))
    app.router.add_route(
        "*",
        "/{path:.*}",
        to_aiohttp_handler(pipeline.wrap(fallback_handler(ROUTES, context), "none")),
    )
    app.on_shutdown.append(_release_polls)
    app.cleanup_ctx.append(_close_forwarder)
    return app


class _LazyDocument:
    """Builds the OpenAPI document at its first request, so that a node's start does not wait.

    That takes a few tenths of a second, so it runs in a thread, which all requests share.
    """

    def __init__(self) -> None:
        self._building: asyncio.Future[bytes] | None = None

    async def get(self) -> bytes:
        if self._building is None:
            self._building = asyncio.get_running_loop().run_in_executor(None, _document)
        try:
            return await shielded(self._building)
        except Exception:  # it reads source files, for which descriptors may be lacking now
            self._building = None
            raise


@cache
def _document() -> bytes:
    """Build the OpenAPI document once per process, which may run several nodes."""
    return document(ROUTES)


async def _release_polls(app: web.Application) -> None:
    app[APP_CONTEXT].polls.release()


async def _close_forwarder(app: web.Application) -> AsyncIterator[None]:
    yield
    await app[APP_CONTEXT].forwarder.close()
