"""Read-only routes that simulate balancing and explain past decisions."""

from dataclasses import replace
from functools import partial
from itertools import chain
from math import ceil
from typing import Final

from aiohttp import web
from msgspec import UNSET

from coordinator.api.admin.balance_views import (
    capacity_row,
    decision_view,
    pass_row,
    plan_executor_view,
    plan_view,
)
from coordinator.api.admin.leader_state import leader_view, run_simulation
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.dispatch.parameters import NS
from coordinator.api.dispatch.route import LeaderForwarding, Parameter
from coordinator.api.http.problems import ApiError, invalid
from coordinator.api.schemas.plans import SIMULATED_EXECUTORS_MAX, DecisionResponse, WhatIfRequest
from coordinator.config.policy import PolicyFields, contradictions, merged
from coordinator.core.balancing.decisions.capacity import simulation_options, update_capacity
from coordinator.core.balancing.decisions.decide import decide, read_facts
from coordinator.core.balancing.decisions.focus import find_focus
from coordinator.core.balancing.decisions.least_gap import least_gaps
from coordinator.core.balancing.decisions.options import inputs_for, options_for
from coordinator.core.balancing.decisions.quiet import find_not_quiet
from coordinator.core.balancing.trackers.decisions import replay_plan
from coordinator.core.balancing.trackers.modes import LEVEL, TUNE, Mode
from coordinator.core.model.policy import BalanceBy
from coordinator.core.placement.fleet_summary import build_fleet, is_by_count
from coordinator.core.planner import (
    MoveBudget,
    Plan,
    PlanOptions,
    PlanShard,
    Rejection,
    Scenario,
    StopReason,
    list_rejections,
)
from coordinator.core.planner.capacity import simulate_sizes
from coordinator.core.planner.whatif import (
    for_added,
    largest_zone,
    resized,
    simulate_scenario,
    then_tuned,
    without_executors,
    without_limits,
    without_temporary_holds,
)
from coordinator.core.queries.pools import executors_needed
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacities, is_saturated
from coordinator.core.tracking.in_flight import has_balancing_moves
from coordinator.leader.plan_worker import WORK_MAX, run_cooperatively
from shard_coordinator.views import (
    CapacityRow,
    CapacityView,
    HistoryView,
    PlanView,
    WhatIfView,
    ZoneLossView,
)

routes: Final = RouteTable()

LEVELS: Final = {"default": None, "level": (0.20, 0.05), "tight": (0.006, 0.006)}
"""The (start gap, stop gap) of each preview level. `level` halves the default stop gap; `tight`
disregards churn."""
TABLE_ROWS_MAX: Final = 64
DEFAULT_SIZE_RANGE: Final = 2  # The default capacity table covers the fleet size ± this.
HELD_LISTED_MAX: Final = 1_000
SIMULATION_TIMEOUT_S: Final = 50.0  # Ample for the largest allowed simulation on a busy leader.

_LEVEL: Final = Parameter(
    "level",
    "How evenly to balance: `default` uses the policy's gaps, `level` stops at a gap of 5%,"
    " and `tight` at 0.6%.",
    choices=tuple(LEVELS),
)
_SIZES: Final = Parameter(
    "executors",
    "Fleet sizes to simulate, such as 8 or 8-16.",
    pattern=r"[0-9]{1,5}(-[0-9]{1,5})?",
    pattern_error="is not a number or a range, such as 8 or 8-16",
)
_simulation = partial(routes.read, leader=LeaderForwarding.REQUIRED, errors=("rate_limited",))


@_simulation(f"{NS}/balance/plan", "outlook.plan", PlanView, parameters=(_LEVEL,))
async def show_plan(ctx: RequestContext[None]) -> web.Response:
    """Preview the next balancing pass."""
    namespace, soft = leader_view(ctx)
    gaps = LEVELS[ctx.query.get("level", "default")]
    inputs = (await ctx.app.plan_worker.planner_input(namespace, soft)).weighted()
    now, at_ms = ctx.app.clock.monotonic(), ctx.app.clock.wall_ms()
    choice = decide(namespace, soft, now, at_ms, read_facts(soft, inputs, now))
    by_mode = {
        mode: await run_cooperatively(inputs_for(mode, namespace, soft, inputs, now))
        for mode in ((TUNE,) if gaps else (*choice.urgent, TUNE))
    }
    if gaps is not None:
        options = replace(by_mode[TUNE].options, start_gap=gaps[0], stop_gap=gaps[1], least_gaps={})
        by_mode[TUNE] = replace(by_mode[TUNE], options=options)
    has_moves = has_balancing_moves(namespace, soft, now)
    awaiting_moves = [mode for mode in by_mode if has_moves and soft.balancer.has_begun(mode)]

    def simulate() -> tuple[Mode, Plan, list[Rejection]]:
        for mode, used in by_mode.items():
            plan = replay_plan(used)
            if plan.has_work or mode in awaiting_moves:
                break
        if mode.restores_placement:  # its holds would read as pins
            return mode, plan, []
        return mode, plan, list_rejections(used.executors, used.holdings, used.options, plan)

    mode, plan, rejections = await run_simulation(ctx, simulate)
    response = plan_view(
        plan,
        by_mode[mode].options,
        rejections,
        len(inputs.executors),
        skipped=choice.why_not(mode),
        by_count=inputs.is_by_count,
    )
    return ctx.respond_read(response, namespace)


@_simulation(
    f"{NS}/balance/what-if",
    "outlook.what_if",
    WhatIfView,
    method="POST",
    extra_timeout_s=SIMULATION_TIMEOUT_S,
)
async def simulate_fleet(ctx: RequestContext[WhatIfRequest]) -> web.Response:
    """Simulate a different fleet or policy."""
    namespace, soft = leader_view(ctx)
    body = ctx.body
    policy = merged(namespace.info.policy, PolicyFields(balancer=body.policy.balancer))
    for path, message in contradictions(policy):
        raise invalid(f"policy.{path}", message)
    removed = _removed_executors(namespace, body)
    inputs = await ctx.app.plan_worker.planner_input(namespace, soft)
    has_load = any(shards.total for shards in inputs.holdings.by_executor.values())
    by_count = is_by_count(policy, has_load=has_load)
    inputs = replace(inputs, is_by_count=by_count).weighted()
    current, waiting = Scenario(inputs.executors, inputs.holdings), _waiting_keys(namespace)
    balancer, now = policy.balancer, ctx.app.clock.monotonic()
    options_in = partial(options_for, by_count=by_count, policy=balancer)
    tuning = without_limits(options_in(TUNE, namespace, soft, now), current.shards)
    is_same_fleet = not removed and body.executors in (None, len(current.open_executors))
    if is_same_fleet and not _sets_gaps(body):
        widened = least_gaps(TUNE, namespace, soft, inputs, now, policy=balancer)
        tuning = replace(tuning, least_gaps=widened)
    urgent = replace(
        without_limits(options_in(LEVEL, namespace, soft, now), current.shards),
        start_gap=balancer.start_gap,
        not_quiet=find_not_quiet(namespace, soft, balancer, inputs, now),
        evens_counts=balancer.by is not BalanceBy.LOAD,
        focus=find_focus(LEVEL, soft, inputs, now),
    )
    facts = read_facts(soft, inputs, now)
    is_due = bool(decide(namespace, soft, now, ctx.app.clock.wall_ms(), facts).urgent)

    def simulate() -> WhatIfView:
        settled = _at_rest(current, waiting)
        changed = without_executors(settled, removed)
        if body.executors is not None:
            changed = resized(changed, body.executors)
        required = _count_required_moves(current, changed)
        options = urgent if is_due or by_count or changed.executors != settled.executors else tuning
        options = for_added(options, changed)
        result = simulate_scenario(changed, options, displaced=required)
        urgent_moves = 0
        if options.is_urgent and result.plan.moves and result.plan.stop is StopReason.LEVEL:
            urgent_moves = len(result.plan.moves)
            result = then_tuned(changed, result, replace(tuning, start_gap=balancer.start_gap))
        elif options.is_urgent:
            options, result = tuning, simulate_scenario(changed, tuning, displaced=required)
        rejections = list_rejections(changed.executors, changed.holdings, options, result.plan)
        budget = MoveBudget(balancer.move_budget_ratio, balancer.budget_window_s, 0.0)
        uncapped = 0 if balancer.budget_caps_all else urgent_moves
        capped, allowance = len(result.plan.moves) - uncapped, budget.allowance(current.shards)
        return WhatIfView(
            executors=result.executors,
            owed=required,
            unplaced=changed.unplaced,
            passes=min(1, uncapped) + (ceil(capped / allowance) if allowance else 0),
            static_hash=result.hash_baseline.modulo.hottest_utilisation,
            plan=plan_view(
                result.plan, options, rejections, len(changed.executors), by_count=by_count
            ),
        )

    return ctx.respond_read(await run_simulation(ctx, simulate), namespace)


@_simulation(
    f"{NS}/balance/capacity",
    "outlook.capacity",
    CapacityView,
    parameters=(_SIZES,),
    extra_timeout_s=SIMULATION_TIMEOUT_S,
)
async def estimate_capacity(ctx: RequestContext[None]) -> web.Response:
    """Estimate how many executors the load needs."""
    namespace, soft = leader_view(ctx)
    inputs = await ctx.app.plan_worker.planner_input(namespace, soft)
    scenario = Scenario(inputs.executors, inputs.holdings)
    capacities = [member.capacity for member in scenario.open_executors]
    sizes = _parse_sizes(ctx.query.get("executors"), max(1, len(capacities)), scenario.shards)
    now = ctx.app.clock.monotonic()
    options = simulation_options(soft, namespace.info.policy.balancer, inputs, now)
    high_mark, waiting = namespace.info.policy.balancer.high_mark, _waiting_keys(namespace)
    full = 1.0 if has_known_capacities(namespace, soft) else None

    def simulate() -> tuple[list[CapacityRow], ZoneLossView | None]:
        settled = _at_rest(scenario, waiting)
        results = simulate_sizes(settled, sizes, options)
        rows = [capacity_row(result, high_mark) for result in results]
        return rows, _zone_loss(settled, replace(options, is_urgent=False), high_mark or full)

    rows, zone_loss = await run_simulation(ctx, simulate)
    now = ctx.app.clock.monotonic()
    await run_cooperatively(update_capacity(namespace, soft, now))
    needed = executors_needed(namespace, soft, build_fleet(namespace, soft, now))
    saturated = [
        name for name in sorted(namespace.executors) if is_saturated(namespace, soft, name)
    ]
    fair_share = scenario.load / len(capacities) if capacities else 0.0
    response = CapacityView(
        demand=scenario.load,
        executors=len(capacities),
        capacity=sum(capacities),
        has_capacity=has_known_capacities(namespace, soft),
        fair_share=fair_share,
        floor=max(fair_share, scenario.heaviest),
        heaviest_shard=scenario.heaviest,
        high_mark=high_mark,
        needed=needed,
        needed_planned=next((row.executors for row in rows if row.is_enough), None),
        lower_bound=bool(saturated),
        saturated=saturated,
        unmeasured_ratio=inputs.stale_ratio,
        table=rows,
        zone_loss=zone_loss,
    )
    return ctx.respond_read(response, namespace)


@routes.read(
    f"{NS}/balance/history", "outlook.history", HistoryView, leader=LeaderForwarding.REQUIRED
)
async def show_history(ctx: RequestContext[None]) -> web.Response:
    """List the current leader's passes and decisions."""
    namespace, soft = leader_view(ctx)
    decisions = soft.balancer.decisions
    response = HistoryView(
        passes=[pass_row(entry) for entry in reversed(decisions.history)],
        decisions=[decision_view(decision) for decision in decisions.all()],
    )
    return ctx.respond_read(response, namespace)


@_simulation(
    f"{NS}/balance/decisions/{{decision}}",
    "outlook.decision",
    DecisionResponse,
    errors=("rate_limited", "decision_not_found"),
)
async def show_decision(ctx: RequestContext[None]) -> web.Response:
    """Show a decision and replay it from its inputs."""
    namespace, soft = leader_view(ctx)
    decision_id = ctx.path["decision"]
    decision = soft.balancer.decisions.find(decision_id)
    if decision is None:
        raise ApiError("decision_not_found", f"this leader has no decision {decision_id[:64]!r}")
    options = PlanOptions(start_gap=0.0, stop_gap=0.0, budget=0)
    executors = held = replayed = None
    if (inputs := decision.inputs) is not None:
        options = inputs.options
        replayed = await run_simulation(ctx, lambda: replay_plan(inputs) == decision.plan)
        executors = [plan_executor_view(inputs, member) for member in inputs.executors]
        holds = sorted(inputs.holdings.holds.items())[:HELD_LISTED_MAX]
        held = {key: hold.value for key, hold in holds}
    response = DecisionResponse(
        decision=decision_view(decision),
        plan=plan_view(
            decision.plan,
            options,
            decision.rejected,
            len(executors or ()),
            by_count=decision.is_by_count,
        ),
        left_out=list(decision.left_out),
        executors=executors,
        held=held,
        replayed=replayed,
    )
    return ctx.respond_read(response, namespace)


def _sets_gaps(body: WhatIfRequest) -> bool:
    given = body.policy.balancer
    return given is not UNSET and (given.start_gap, given.stop_gap) != (UNSET, UNSET)


def _waiting_keys(namespace: NamespaceState) -> list[str]:
    """The unassigned shards, if limits can keep them waiting."""
    return (
        [*chain(namespace.placeable, *namespace.imported.values())] if namespace.has_limits else []
    )


def _at_rest(scenario: Scenario, waiting: list[str]) -> Scenario:
    """Complete the handoffs, and add the waiting shards with the mean load."""
    mean = scenario.load / max(1, scenario.shards)
    shards = tuple(PlanShard(key, mean) for key in waiting)
    return replace(without_temporary_holds(scenario), waiting=shards)


def _zone_loss(scenario: Scenario, options: PlanOptions, mark: float | None) -> ZoneLossView | None:
    zone = largest_zone(scenario)
    if zone is None:
        return None
    lost = {executor.name for executor in scenario.executors if executor.zone == zone}
    after = without_executors(scenario, lost)
    plan = simulate_scenario(after, without_limits(options, after.shards)).plan
    hottest = plan.after.hottest_utilisation
    return ZoneLossView(
        zone=zone,
        executors=len(lost),
        unplaced=after.unplaced,
        hottest=hottest,
        mark=mark,
        survives=not after.unplaced and (mark is None or hottest <= mark),
    )


def _removed_executors(namespace: NamespaceState, body: WhatIfRequest) -> frozenset[str]:
    """Return the executors to leave out of a simulation. Unknown names are rejected."""
    hosts = {executor.profile.host for executor in namespace.executors.values()}
    for host in body.without_hosts:
        if host not in hosts:
            raise invalid("without_hosts", f"no executor runs on host {host!r}")
    for name in body.without_executors:
        if name not in namespace.executors:
            raise invalid("without_executors", f"executor {name!r} is not registered")
    return frozenset(
        name
        for name, executor in namespace.executors.items()
        if name in body.without_executors or executor.profile.host in body.without_hosts
    )


def _parse_sizes(text: str | None, current: int, shards: int) -> list[int]:
    """Return the fleet sizes to simulate. The route has already checked the syntax of `text`."""
    if text is None:
        lower, upper = max(1, current - DEFAULT_SIZE_RANGE), current + DEFAULT_SIZE_RANGE
    else:
        bounds = text.split("-")
        lower, upper = int(bounds[0]), int(bounds[-1])
    if not 1 <= lower <= upper <= SIMULATED_EXECUTORS_MAX:
        limits = f"from 1 to {SIMULATED_EXECUTORS_MAX}"
        raise invalid("executors", f"must be a number or an ascending range, {limits}")
    rows_max = min(TABLE_ROWS_MAX, max(1, WORK_MAX // max(1, shards)))
    if upper - lower >= rows_max:
        raise invalid("executors", f"with {shards} shards, request at most {rows_max} fleet sizes")
    return list(range(lower, upper + 1))


def _count_required_moves(before: Scenario, after: Scenario) -> int:
    remaining = {member.name for member in after.executors}
    by_executor = before.holdings.by_executor
    return sum(len(shards.keys) for name, shards in by_executor.items() if name not in remaining)
