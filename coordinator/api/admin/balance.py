"""Routes that show, pause, resume and trigger balancing."""

from typing import Any, Final

from aiohttp import web

from coordinator.api.admin.balance_views import (
    LISTED_MAX,
    describe_blocked,
    hold_views,
    pass_view,
    pause_view,
)
from coordinator.api.admin.leader_state import leader_view
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.submit import action_fields, expiry_ms, respond_dry_run, submit_command
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.dispatch.parameters import NS
from coordinator.api.dispatch.route import LeaderForwarding
from coordinator.api.http.problems import ApiError
from coordinator.api.http.query import boolean, idempotency_key
from coordinator.api.schemas.actions import ReasonRequest
from coordinator.api.schemas.balance import BalanceResponse, PauseRequest
from coordinator.core import messages
from coordinator.core.commands import PauseBalancer, ResumeBalancer
from coordinator.core.model.policy import BalancerMode
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.planner import Incremental
from coordinator.core.queries.blocked_executor import blocked_executor
from coordinator.core.queries.conditions.balancing import why_no_rebalance
from coordinator.core.queries.holds import remedy
from coordinator.core.queries.status import BalanceStatus
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacity
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader.plan_worker import run_cooperatively, work_to_read
from shard_coordinator.views import DominantShard, ExecutorShare, HoldsPage, HoldView

routes: Final = RouteTable()


@routes.read(f"{NS}/balance", "balance.show", BalanceResponse, leader=LeaderForwarding.REQUIRED)
async def show_balance(ctx: RequestContext[None]) -> web.Response:
    """Show the load distribution and balancer status."""
    return await _respond(ctx)


@routes.action(f"{NS}/balance/pause", "balance.pause", BalanceResponse)
async def pause(ctx: RequestContext[PauseRequest]) -> web.Response:
    """Pause balancing.

    Failover, drains and pins still move shards.
    """
    fields = action_fields(ctx)
    command = PauseBalancer(**fields, until_ms=expiry_ms(fields, ctx.body.expires_in_s))
    return await submit_command(ctx, command, lambda _: _respond(ctx), would="pause balancing")


@routes.action(f"{NS}/balance/resume", "balance.resume", BalanceResponse)
async def resume(ctx: RequestContext[ReasonRequest]) -> web.Response:
    """Resume balancing."""
    command = ResumeBalancer(**action_fields(ctx))
    info = ctx.namespace.info
    mode = info.policy.balancer.mode
    warnings = (
        "balancing was not paused" if info.pause is None else None,
        None if mode is BalancerMode.ON else f"no shard is balanced while balancer.mode is {mode}",
    )
    return await submit_command(
        ctx, command, lambda _: _respond(ctx), would="resume balancing", warnings=warnings
    )


@routes.action(f"{NS}/balance/now", "balance.now", BalanceResponse)
async def rebalance(ctx: RequestContext[None]) -> web.Response:
    """Start an urgent rebalance.

    The request is not replicated, so a leader change cancels it. Repeating it is harmless.
    """
    idempotency_key(ctx.request.headers)  # Rejects a malformed key.
    namespace, soft = leader_view(ctx)
    name, clock = namespace.info.name, ctx.app.clock
    if reason := why_no_rebalance(namespace, soft, clock.monotonic(), clock.wall_ms()):
        detail = f"cannot rebalance {name}: {messages.SKIPS[reason]}. {remedy(name, reason)}"
        raise ApiError("conflict", detail)
    if boolean(ctx.query, "dry_run"):
        return respond_dry_run(ctx, f"rebalance {name} now", name)
    soft.balancer.request_rebalance(clock.monotonic())
    response = await _respond(ctx)  # first, so that it shows even a rebalance that ends at once
    ctx.app.leader.wake(name)
    return response


@routes.read(
    "/v1/cluster/holds",
    "holds.list",
    HoldsPage,
    leader=LeaderForwarding.REQUIRED,
    filters_namespaces=True,
)
async def list_all_holds(ctx: RequestContext[None]) -> web.Response:
    """List what delays failover or balancing in each namespace."""
    return ctx.respond(HoldsPage(holds=await run_cooperatively(_all_holds(ctx))))


def _all_holds(ctx: RequestContext[None]) -> Incremental[list[HoldView]]:
    holds: list[HoldView] = []
    for name in sorted(ctx.app.store.state.namespaces):
        if ctx.caller.namespaces.admits(name) and (view := ctx.app.leader.view(name)):
            holds += hold_views(*view, ctx.app)
            yield work_to_read(view[0])
    return holds


async def _respond(ctx: RequestContext[Any]) -> web.Response:
    namespace, soft = leader_view(ctx)
    clock, term = ctx.app.clock, ctx.app.store.consensus.status().term
    status = await ctx.app.plan_worker.balance_status(namespace, soft, clock.wall_ms())
    stats, bound, hashed, last_pass = status.figures, status.bound, status.hashed, status.last_pass
    paused = pause_view(namespace, clock.wall_ms())
    blocked = blocked_executor(namespace, soft, build_fleet(namespace, soft, clock.monotonic()))
    response = BalanceResponse(
        mode=namespace.info.policy.balancer.mode,
        by="count" if status.is_by_count else "load",
        urgent=soft.balancer.shown_trigger,
        urgent_for=soft.balancer.shown_focus(namespace, clock.monotonic()),
        term=term,
        holds=hold_views(namespace, soft, ctx.app),
        paused=paused is not None,
        paused_reason=paused.reason if paused else "",
        pause=paused,
        executors=_executor_shares(namespace, soft, status),
        hottest=stats.hottest_utilisation,
        hottest_executor=stats.hottest,
        mean=stats.mean,
        coldest=stats.coldest_utilisation,
        coldest_executor=stats.coldest,
        max_over_mean=stats.max_over_mean,
        spread=stats.spread,
        best_possible=bound.spread,
        gap=max(0.0, stats.spread - bound.spread),
        static_hash=hashed.modulo.spread if hashed else None,
        static_ring=hashed.ring.spread if hashed else None,
        static_hash_hottest=hashed.modulo.hottest_utilisation if hashed else None,
        dominant=[
            DominantShard(key=shard.key, load=shard.load) for shard in bound.dominant[:LISTED_MAX]
        ],
        blocked=blocked.reason.value if blocked else None,
        blocked_why=describe_blocked(blocked),
        skipped=status.skipped or None,
        skipped_why=messages.SKIPS.get(status.skipped),
        saturated=list(status.saturated),
        last_pass=pass_view(last_pass, status.saturated) if last_pass else None,
        in_flight=status.in_flight,
        unmeasured=status.unmeasured,
        moves=status.moves_total,
    )
    return ctx.respond_read(response, namespace)


def _executor_shares(
    namespace: NamespaceState, soft: SoftState, status: BalanceStatus
) -> list[ExecutorShare]:
    total = sum(status.loads.values())
    shares = [
        ExecutorShare(
            executor=executor,
            load=load,
            share=load / total if total > 0 else 0.0,
            utilisation=load / status.capacities[executor],
            has_capacity=executor in namespace.executors
            and has_known_capacity(namespace, soft, executor),
            shards=len(namespace.owned(executor)),
            next_shards=status.counts[executor],
        )
        for executor, load in status.loads.items()
    ]
    return sorted(shares, key=lambda share: (share.load, share.executor), reverse=True)
