"""Gives handlers access to the leader's unreplicated state and its planner thread."""

from collections.abc import Callable
from typing import Any

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.problems import ApiError
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader.plan_worker import BusyError


def leader_view(ctx: RequestContext[Any]) -> tuple[NamespaceState, SoftState]:
    """Return the requested namespace and its soft state. Only valid on the leader."""
    view = ctx.app.leader.view(ctx.namespace_name)
    if view is None:
        raise ApiError("namespace_not_found", f"namespace {ctx.namespace_name!r} does not exist")
    return view


def soft_state_if_leader(ctx: RequestContext[Any]) -> SoftState | None:
    """Return the requested namespace's soft state, or None on a follower."""
    return leader_view(ctx)[1] if ctx.app.leader.is_leading else None


async def run_simulation[T](ctx: RequestContext[Any], work: Callable[[], T]) -> T:
    """Run planner work in a thread. Fails with 429 while another simulation is running."""
    try:
        return await ctx.app.plan_worker.run_in_thread(work)
    except BusyError:
        detail = "another simulation is running; retry shortly"
        raise ApiError("rate_limited", detail, retry_after_s=1) from None
