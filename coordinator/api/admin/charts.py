"""Routes that supply the dashboard's placement and utilisation charts."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict
from heapq import nsmallest
from itertools import batched, islice
from math import inf
from operator import neg
from typing import Final

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from coordinator.api.admin.awaited_work import shown_status
from coordinator.api.admin.balance_views import describe_blocked, hold_views, pause_view
from coordinator.api.admin.leader_state import leader_view, soft_state_if_leader
from coordinator.api.admin.pools import pool_views
from coordinator.api.admin.request_findings import Reporter, find_worst
from coordinator.api.admin.request_views import executor_requests, listed_shards, total_of
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.traffic import traffic_view
from coordinator.api.dispatch.context import AppContext, RequestContext, timestamp
from coordinator.api.dispatch.parameters import NS, time_parameter
from coordinator.api.dispatch.route import LeaderForwarding
from coordinator.api.http.encoding import JSON, encode
from coordinator.api.http.query import instant_ms
from coordinator.api.schemas.charts import (
    Cell,
    CrashPoint,
    ErrorCount,
    ExecutorColumn,
    FailingShard,
    HeavyShard,
    OwnedFigures,
    OwnedShards,
    PlacementResponse,
    SeriesPoint,
    SeriesResponse,
)
from coordinator.core import messages
from coordinator.core.balancing.decisions.decide import decide, read_facts
from coordinator.core.balancing.decisions.least_gap import least_gaps
from coordinator.core.balancing.decisions.planner_input import PlannerInput, with_tried_shards
from coordinator.core.balancing.decisions.sampling import BOUND_MAX
from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.shard import Shard
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.placement.owned_loads import with_loaded_open
from coordinator.core.planner import Incremental, ShardHold, ShardLoads, fleet_stats
from coordinator.core.planner.pools import pooled_bound
from coordinator.core.queries.blocked_executor import blocked_executor
from coordinator.core.queries.conditions.messages import stuck_messages
from coordinator.core.queries.conditions.wakes import why_wakes_wait
from coordinator.core.queries.failures import error_text, group_by_error
from coordinator.core.queries.shard_health import (
    EXAMINED_MAX,
    Health,
    all_failing_keys,
    executor_health,
    health_of,
    namespace_health,
)
from coordinator.core.queries.status import current_baseline, load_ranks, recent_load
from coordinator.core.queries.unclean_ends import restart_times, unclean_ends
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import live_limits
from coordinator.core.tracking.capacity import has_known_capacity, is_saturated
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader.plan_worker import run_cooperatively

routes: Final = RouteTable()
CELLS_MAX: Final = 3_000  # Shards listed individually: about 100 KB, and more than a screen shows.
CELLS_PER_EXECUTOR_MAX: Final = 400
HEAVIEST_MAX: Final = 100
FAILING_MAX: Final = 100
KEYS_PER_ERROR_MAX: Final = 3
CRASHES_MAX: Final = 100
SERIES_MS: Final = 12 * 3600 * 1000
_COLUMN_WORK: Final = 50
_LOOKUPS_PER_SLICE: Final = 2_000
_SORT_WORK: Final = 4  # Cost of sorting a shard by load, relative to counting it.


@routes.read(
    f"{NS}/balance/placement",
    "pictures.placement",
    PlacementResponse,
    leader=LeaderForwarding.REQUIRED,
)
async def show_placement(ctx: RequestContext[None]) -> web.Response:
    """Show each executor's heaviest shards.

    The remaining shards are reported as totals. The response is cached briefly.
    """
    namespace, soft = leader_view(ctx)

    async def render() -> bytes:
        inputs = await ctx.app.plan_worker.planner_input(namespace, soft)
        response = await run_cooperatively(_build_placement(namespace, soft, inputs, ctx.app))
        return encode(response, as_msgpack=False)

    cache_key = (namespace.info.name, namespace.info.created_revision)
    body = await ctx.app.response_cache.get(cache_key, render)
    return web.Response(body=body, headers={"Content-Type": JSON, **ctx.app.freshness(namespace)})


@routes.read(
    f"{NS}/balance/series",
    "pictures.series",
    SeriesResponse,
    leader=LeaderForwarding.PREFERRED,
    parameters=(time_parameter("since", "Return points after this time."),),
)
async def show_series(ctx: RequestContext[None]) -> web.Response:
    """Show utilisation over the last 12 hours."""
    namespace, soft = ctx.namespace, soft_state_if_leader(ctx)
    since_ms = instant_ms(ctx.query["since"], "since") if "since" in ctx.query else -1
    replicated = namespace.saved_loads.past
    if soft is None:
        points = [point for point in replicated if point.at_ms > since_ms]
    else:
        points = soft.samples.recent.merged_with(replicated, since_ms)
    ends = list(unclean_ends(namespace, ctx.app.clock.wall_ms() - SERIES_MS))[-CRASHES_MAX:]
    crashes = [
        CrashPoint(at=timestamp(end.at_ms), executor=end.executor or "", shards=end.count)
        for end in ends
    ]
    counts = [] if soft is None else soft.samples.counts.merged_with((), since_ms)
    response = SeriesResponse(
        points=list(map(_point_view, points)),
        shard_counts=list(map(_point_view, counts)),
        crashes=crashes,
    )
    return ctx.respond_read(response, namespace)


def _point_view(point: BalancePoint) -> SeriesPoint:
    return SeriesPoint(
        at=timestamp(point.at_ms),
        hottest=point.hottest,
        mean=point.mean,
        coldest=point.coldest,
        spread=point.spread,
        best_possible=point.best_possible,
        static_hash=point.static_hash,
        executors=point.executors,
        owned=UNSET if point.owned is None else OwnedFigures(**asdict(point.owned)),
    )


def _build_placement(
    namespace: NamespaceState, soft: SoftState, inputs: PlannerInput, app: AppContext
) -> Incremental[PlacementResponse]:
    """Build the response in steps, so that heartbeats are served in between."""
    now, at_ms = app.clock.monotonic(), app.clock.wall_ms()
    facts = read_facts(soft, inputs, now)
    inputs = yield from with_tried_shards(namespace, soft, inputs)
    loads = inputs.holdings.by_executor
    capacities = {member.name: member.capacity for member in inputs.executors if member.is_open}
    hashed = None
    if len(soft.loads):
        hashed = yield from current_baseline(soft, loads.values(), capacities, BOUND_MAX)
    totals = {name: shards.total for name, shards in loads.items()}
    counted_in_bound = with_loaded_open(namespace, soft, inputs.executors, totals)
    bound = yield from pooled_bound(counted_in_bound, loads)
    columns = yield from _build_columns(namespace, soft, inputs, now, at_ms)
    heaviest = yield from _heaviest_shards(namespace, inputs, columns)
    reporters = yield from _reporters(namespace, soft, columns, now)
    worst = yield from find_worst(reporters)
    faults = {one.name: one.fault for one in reporters}
    hold_list = hold_views(namespace, soft, app)
    yield len(soft.failures) + _COLUMN_WORK * len(columns)
    # Count the same executors as GET /balance.
    counted = {
        member.name: member.capacity
        for member in inputs.executors
        if member.is_open or loads[member.name].total > 0
    }
    stats = fleet_stats({name: loads[name].total for name in counted}, counted)
    holds = [*inputs.holdings.holds.values()]
    policy = namespace.info.policy.balancer
    fleet = build_fleet(namespace, soft, now)
    blocked = blocked_executor(namespace, soft, fleet)
    choice = decide(namespace, soft, now, at_ms, facts)
    skipped = choice.why_not(soft.balancer.mode)
    widened = least_gaps(soft.balancer.mode, namespace, soft, inputs, now)
    reserved = namespace.reserved_count
    unassigned = namespace.unassigned_count + reserved
    owned = sum(len(namespace.owned(name)) for name in namespace.executors)
    health = namespace_health(namespace, soft, now)
    failing_keys = dict.fromkeys(islice(all_failing_keys(namespace, soft), EXAMINED_MAX))
    failing = [namespace.shards[key] for key in failing_keys]
    return PlacementResponse(
        at=timestamp(at_ms),
        hottest=stats.hottest_utilisation,
        hottest_executor=stats.hottest,
        mean=stats.mean,
        coldest=stats.coldest_utilisation,
        coldest_executor=stats.coldest,
        spread=stats.spread,
        best_possible=bound.spread,
        best_possible_hottest=bound.max,
        static_hash_hottest=hashed.modulo.hottest_utilisation if hashed else None,
        start_gap=max([policy.start_gap, *widened.values()]),
        high_mark=policy.high_mark,
        low_mark=policy.low_mark,
        quiet_mark=policy.quiet_mark,
        mode=policy.mode,
        pause=pause_view(namespace, at_ms),
        holds=hold_list,
        skipped=skipped or None,
        skipped_why=messages.SKIPS.get(skipped),
        blocked=blocked.reason.value if blocked else None,
        blocked_why=describe_blocked(blocked),
        shards=len(namespace.shards),
        vacant=unassigned,
        reserved=reserved,
        parked=len(namespace.shards) - owned - unassigned,
        asleep=namespace.wakes.asleep_count,
        late_wakes_why=why_wakes_wait(namespace, fleet)[1],
        messages=stuck_messages(soft),
        starting=health[Health.STARTING],
        failing=health[Health.FAILING],
        failing_shards=_failing_views(soft, failing),
        errors=[
            ErrorCount(error=error, shards=len(keys), keys=keys[:KEYS_PER_ERROR_MAX])
            for error, keys, _ in group_by_error(soft, failing)[:FAILING_MAX]
        ],
        pinned=len(namespace.pinned),
        in_flight=len(namespace.in_flight),
        cooling=holds.count(ShardHold.COOLDOWN),
        unmeasured=holds.count(ShardHold.UNMEASURED),
        moves=dict(soft.stats.moves_total),
        pools=pool_views(namespace, soft, now) if namespace.has_limits else [],
        executors=[replace(one, request_fault=faults.get(one.executor)) for one in columns],
        heaviest=heaviest,
        requests=worst.shards,
        requests_are_cut=worst.are_cut,
        all_requests=total_of([one.requests for one in reporters]) if reporters else None,
        request_findings=worst.findings,
        request_finding_count=worst.finding_count,
    )


def _reporters(
    namespace: NamespaceState, soft: SoftState, columns: list[ExecutorColumn], now: float
) -> Incremental[list[Reporter]]:
    reporters = []
    for one in columns:
        if one.requests is not None:
            shards = listed_shards(namespace, soft, one.executor, now)
            reporters.append(Reporter(one.executor, one.host, one.pool, one.requests, shards))
            yield _COLUMN_WORK * len(shards)
    return reporters


def _failing_views(soft: SoftState, shards: list[Shard]) -> list[FailingShard]:
    views = []
    for shard in sorted(shards[:FAILING_MAX], key=lambda shard: shard.key):
        series = soft.tasks.of_task_or_job(shard)
        views.append(
            FailingShard(
                key=shard.key,
                executor=shard.executor,
                failures=0 if series is None else series.count,
                error=error_text(soft, shard),
            )
        )
    return views


def _build_columns(
    namespace: NamespaceState, soft: SoftState, inputs: PlannerInput, now: float, at_ms: int
) -> Incremental[list[ExecutorColumn]]:
    cells_max = max(1, min(CELLS_PER_EXECUTOR_MAX, CELLS_MAX // max(1, len(inputs.executors))))
    ttl_s = namespace.info.policy.lease_ttl_s
    backoffs = backed_off(namespace, soft, now)
    restarts = restart_times(namespace, at_ms)
    strays = Counter(executor for executor, _, _ in soft.strays.confirmed(namespace, now))
    columns: list[ExecutorColumn] = []
    for member in inputs.executors:
        name = member.name
        executor = namespace.executors.get(name)
        if executor is None:  # It left after the inputs were collected.
            continue
        shards = inputs.holdings.by_executor[name]
        cells = _heaviest_cells(shards, inputs.holdings.holds, cells_max)
        usage = live_limits(namespace).usage[name]
        health = executor_health(namespace, soft, name, now) or Counter()
        recent = recent_load(namespace, soft, name, now)
        column = ExecutorColumn(
            executor=name,
            host=executor.profile.host,
            status=shown_status(namespace, soft, executor, now),
            capacity=member.capacity,
            load=shards.total,
            utilisation=shards.total / member.capacity,
            recent_utilisation=None if recent is None else recent / member.capacity,
            shards=len(shards.keys),
            starting=health[Health.STARTING],
            failing=health[Health.FAILING],
            strays=strays[name],
            restarts=len(restarts[name]),
            pool=usage.pool,
            max_shards=None if usage.max_shards == inf else int(usage.max_shards),
            max_memory=None if usage.max_memory == inf else int(usage.max_memory),
            memory=usage.memory,
            heartbeat_age_s=soft.leases.silent_for(name, now),
            silent=soft.leases.is_silent(name, ttl_s, now),
            may_receive=member.is_open,
            saturated=is_saturated(namespace, soft, name),
            backed_off=backoffs.get(name),
            cut_off=name in soft.cut_off,
            health_error=soft.health_checks.error(name),
            traffic=traffic_view(namespace, soft, name),
            requests=executor_requests(namespace, soft, name, now),
            request_fault=None,
            has_capacity=has_known_capacity(namespace, soft, name),
            cells=cells,
            failing_cells=_failing_cells(namespace, soft, cells, now),
            rest=len(shards.keys) - len(cells),
            rest_load=_rest_load(shards, cells),
            owned=None,
        )
        yield _SORT_WORK * len(shards.keys) + _COLUMN_WORK
        owned = yield from _owned_shards(
            namespace, soft, inputs, column, cells_max=cells_max, now=now
        )
        columns.append(replace(column, owned=owned))
    return columns


def _owned_shards(
    namespace: NamespaceState,
    soft: SoftState,
    inputs: PlannerInput,
    column: ExecutorColumn,
    *,
    cells_max: int,
    now: float,
) -> Incremental[OwnedShards | None]:
    """Describe what the executor owns, unless its column already does."""
    name = column.executor
    outgoing, incoming = len(namespace.outgoing(name)), len(namespace.incoming(name))
    # The counts also differ if a handoff was withdrawn after the inputs were collected.
    if not outgoing and not incoming and len(namespace.owned(name)) == column.shards:
        return None
    keys, mean, loads = [*namespace.owned(name)], soft.loads.mean(), list[float]()
    for batch in batched(keys, _LOOKUPS_PER_SLICE):
        loads += (mean if load is None else load for load in soft.loads.loads_of(batch))
        yield _SORT_WORK * len(batch)
    shards = ShardLoads.of(keys, loads)
    cells = _heaviest_cells(shards, inputs.holdings.holds, cells_max)
    return OwnedShards(
        shards=len(keys),
        outgoing=outgoing,
        incoming=incoming,
        load=shards.total,
        utilisation=shards.total / column.capacity,
        cells=cells,
        failing_cells=_failing_cells(namespace, soft, cells, now),
        rest=len(keys) - len(cells),
        rest_load=_rest_load(shards, cells),
    )


def _rest_load(shards: ShardLoads, cells: list[Cell]) -> float:
    return max(0.0, shards.total - sum(load for _, load, _ in cells))


def _failing_cells(
    namespace: NamespaceState, soft: SoftState, cells: list[Cell], now: float
) -> list[str]:
    shards = filter(None, (namespace.shards.get(key) for key, _, _ in cells))
    return [s.key for s in shards if health_of(namespace, soft, s, now) is Health.FAILING]


def _heaviest_shards(
    namespace: NamespaceState, inputs: PlannerInput, columns: list[ExecutorColumn]
) -> Incremental[list[HeavyShard]]:
    """Merge the columns, reading an executor's other shards only if they could be in the list."""
    heaviest: list[HeavyShard] = []
    for column in columns:
        floor = _rank(heaviest[-1].load) if len(heaviest) == HEAVIEST_MAX else -inf
        cells = column.cells
        if column.rest and len(cells) < HEAVIEST_MAX and _rank(cells[-1][1]) > floor:
            shards = inputs.holdings.by_executor[column.executor]
            cells = _heaviest_cells(shards, inputs.holdings.holds, HEAVIEST_MAX)
            yield _SORT_WORK * column.shards
        heaviest += [
            HeavyShard(
                key=key,
                executor=column.executor,
                owner=_owner(namespace, key) or column.executor,
                load=load,
                hold=hold,
            )
            for key, load, hold in cells
            if _rank(load) > floor
        ]
        heaviest = sorted(heaviest, key=lambda shard: -_rank(shard.load))[:HEAVIEST_MAX]
        yield _SORT_WORK * HEAVIEST_MAX
    return heaviest


def _rank(load: float) -> float:
    return load_ranks([load])[0]


def _owner(namespace: NamespaceState, key: str) -> str | None:
    shard = namespace.shards.get(key)
    return None if shard is None else shard.executor


def _heaviest_cells(shards: ShardLoads, holds: Mapping[str, ShardHold], count: int) -> list[Cell]:
    """Return up to `count` shards by descending load, with ties sorted by key."""
    rows = zip(map(neg, load_ranks(shards.loads)), shards.keys, shards.loads, strict=True)
    heaviest = sorted(rows) if len(shards.keys) <= count else nsmallest(count, rows)
    return [(key, load, holds[key].value if key in holds else "") for _, key, load in heaviest]
