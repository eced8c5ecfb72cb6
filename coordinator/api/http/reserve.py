"""Serves the requests that arrive in the reserve of the node's `ConnectionBudget`."""

from collections.abc import Awaitable, Callable
from typing import Final

from aiohttp import hdrs, web

from coordinator.core.tracking.admission.connection_budget import ConnectionBudget

IN_RESERVE: Final = web.RequestKey("in_reserve", bool)
"""Present if the request's connection will be closed after the response."""


async def lend_reserve(
    budget: ConnectionBudget, serve: Callable[[], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Serve an executor's or a router's request, or respond as at the connection limit."""
    if not budget.can_lend_reserve:
        return web.Response(status=503, headers={hdrs.RETRY_AFTER: "1"})
    budget.fleet_in_reserve += 1
    try:
        return await serve()
    finally:
        budget.fleet_in_reserve -= 1
