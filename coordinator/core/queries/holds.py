"""Lists faults, and the conditions that delay failover, assignment or balancing, with remedies.

Read-only. It uses executor totals and the last pass, so it is cheap enough for every scrape.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from math import ceil
from typing import Final

from coordinator.core.controller import messages
from coordinator.core.controller.balancing.passes import (
    LISTENING,
    STALE_DATA,
    STARTS_FAILING,
    why_held_up,
    why_stopped,
)
from coordinator.core.controller.balancing.quiet import is_quiet
from coordinator.core.controller.balancing.urgent import find_relievable
from coordinator.core.controller.failover import hold_limit_s
from coordinator.core.controller.fleet import Fleet, counts_shards, load_distribution
from coordinator.core.controller.health import backed_off
from coordinator.core.controller.imported import awaited_executors
from coordinator.core.model.policy import BalancerMode
from coordinator.core.planner import BlockedReason, StopReason
from coordinator.core.planner.capacity import is_within
from coordinator.core.queries import faults
from coordinator.core.queries.pools import executors_needed, pool_statuses
from coordinator.core.queries.shard_health import (
    describe_failing,
    describe_slow_starts,
    describe_warnings,
)
from coordinator.core.queries.traffic import describe_unreachable, list_names, unreachable_hosts
from coordinator.core.state.limits import describe_wait
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import is_saturated
from coordinator.core.tracking.failures.backoff import BackoffReason
from coordinator.core.tracking.loads.tracker import RecentLoad
from coordinator.core.tracking.soft_state import SoftState

BRIEF_MS: Final = 60_000
"""How long passes must be skipped before that needs attention. Shorter periods are routine after a
join, a loss or an election."""

REFUSED_JOIN_S: Final = 60.0
"""How long a refused join is reported. The kit retries at least every 15 s."""

_REMEDIES: Final = {
    "recovering": "Wait one lease. This is normal in a new namespace.",
    "off": "Run `{set} balancer.mode=on`.",
    "dry_run": "Run `{set} balancer.mode=on`.",
    "paused": "Run `{ctl} balance resume`.",
    "no_executors": "Start an executor.",
    "mass_failure": "It ends when the silent executors return or are failed over:"
    " see `{ctl} mass-failure status`.",
    "suspect_executor": "It ends with the executor's next heartbeat or when its lease expires:"
    " see `{ctl} executor list`.",
    "mixed_versions": "Finish the deploy, wait for mixed_version_hold_s,"
    " or run `{ctl} balance now`.",
    "restarting": "It ends by itself, soon after the last executor has joined.",
    "stale_data": "Report load from every executor, or run `{set} balancer.by=count`.",
    "listening": "It ends by itself. To balance at once, run `{ctl} balance now`.",
    "starts_failing": "Fix the start error in the executors' logs. Starts are retried,"
    " and the first success ends the hold.",
    "fenced_out": "Make sure that the other cluster's executors have stopped. Then run"
    " `shardctl cluster raise-epoch-floor EPOCH` with the highest epoch in the store.",
    "quiet": "No action is needed: moves start when load rises. To level it anyway, run"
    " `{set} balancer.quiet_mark=0.001`.",
    "below_high_mark": "No action is needed: moves start when an executor passes"
    " balancer.high_mark. To level the load once, run `{ctl} balance now`.",
    "floor": "Split the dominant shards in `{ctl} balance status`, or add a larger executor.",
    "capacity": "If it is too busy, add an executor: see `{ctl} balance capacity`.",
    "too_few": "Add executors: see `{ctl} balance capacity`.",
    "pinned": "Run `{ctl} shard unpin KEY`.",
    "cooldown": "Wait, or lower balancer.cooldown_s.",
    "busy": "Wait for the work to end. `{ctl} shard move` moves a shard even if it is busy.",
    "budget": "Wait, or raise balancer.move_budget_ratio or balancer.max_in_flight.",
    "no_target": "Add, undrain or uncordon an executor: see `{ctl} executor list`.",
    "ceiling": "Add executors or raise the ceilings: see `{ctl} pool list`.",
    "pool": "Start, undrain or uncordon an executor of the pool: see `{ctl} pool list`.",
    "max_shards": "Add executors, or raise max_shards_per_executor or the executors' max_shards.",
    "max_memory": "Add executors, or raise max_memory_per_executor or the executors' max_memory."
    " If a shard is smaller at its start, run `{ctl} shard drain KEY` and `undrain` it.",
    "misplaced": "They move when an eligible executor has room: see `{ctl} pool list`.",
    "waiting": "Start replacements, wait for mass_failure_hold_s, or run `{proceed}`.",
    "lacks_room": "Start more executors, or accept the overload with `{proceed}`.",
    "indefinite": "If the silent executors are dead, run `{proceed}`.",
    "poison": "Fix the cause. To retry at once, run `{ctl} shard undrain KEY`.",
    "failed_starts": "Fix the error in the executor's log. A successful probe ends the hold.",
    "crashes": "Fix the crash in the executor's log. A successful probe ends the hold.",
    "no_relief": "Add executors or split the heaviest shards: see `{ctl} balance capacity`.",
    "restoring": "If `shardctl backup restore` was interrupted, run it again."
    " To continue without the rest of the backup, run `{ctl} backup abandon`.",
    "not_joined": "Start those executors, or import again with `--join-timeout 1s`.",
    "join_refused": "Remove that cause, or start fewer executors. Refused executors retry.",
    "no_response": "Allow these TCP connections: check the firewalls at both ends, and the routes."
    " Workers return by themselves after the repair.",
    "too_wide": "Allow TCP connections between all workers: check firewalls, routes and the"
    " addresses that the workers advertise.",
    "store_failing": "Repair the database, or those workers' settings or connection to it. Do not"
    " restart a worker with unsaved changes. Cut-off workers return by themselves.",
    "requests_failing": "See `{ctl} executor list -o wide`, and the causes under"
    " ShardCoordinatorWorkerRequestsFailing in the runbook.",
    "failing": "Fix the error: see `{ctl} shard list --health failing`. Tasks are retried.",
    "slow_start": "Find out what the start waits for: see `{ctl} shard list --health starting` and"
    " the owner's log.",
    "executors_lost": "See `{ctl} executor list` and those executors' logs.",
    "executor_warning": "See that executor's log.",
    "stray": "Restart those executors.",
    "stop_failed": "See `{ctl} events list --kind stop_failed -o wide`, and repair those shards'"
    " data.",
    "unassigned": "Start, undrain or uncordon executors. `{ctl} shard show KEY` gives the reason.",
    "handoff_stuck": "See `{ctl} shard list --state releasing -o wide`. If a stop hangs, restart"
    " its executor.",
    "returning": "No action is needed.",
    "unsaved": "Fix the save error in the worker's log. Do not restart it before the save succeeds:"
    " the changes would be lost.",
    "by_count": "Report loads and run `{set} balancer.by=auto`, or add executors.",
}

_LEFT_UNEVEN: Final = (StopReason.QUIET, StopReason.BELOW_HIGH_MARK)

_LASTING_BLOCKS: Final = (
    BlockedReason.PINNED,
    BlockedReason.NO_TARGET,
    BlockedReason.STALE_DATA,
    BlockedReason.CEILING,
)


class HoldKind(StrEnum):
    """The category of a `NamespaceHold`, such as paused failover or parked shards."""

    FAILOVER = "failover"
    STARTS_FAILING = "starts_failing"
    SKIPPED = "skipped"
    BLOCKED = "blocked"
    PARKED = "parked"
    BACKED_OFF = "backed_off"
    SATURATED = "saturated"
    NO_ROOM = "no_room"
    MISPLACED = "misplaced"
    IMPORT = "import"
    JOIN_REFUSED = "join_refused"
    UNREACHABLE = "unreachable"
    UNSAVED = "unsaved"
    CAPACITY = "capacity"
    STORE_FAILING = "store_failing"
    REQUESTS_FAILING = "requests_failing"
    FAILING = "failing"
    SLOW_START = "slow_start"
    EXECUTORS_LOST = "executors_lost"
    EXECUTOR_WARNING = "executor_warning"
    STRAY = "stray"
    STOP_FAILED = "stop_failed"
    UNASSIGNED = "unassigned"
    HANDOFF_STUCK = "handoff_stuck"


@dataclass(frozen=True, slots=True)
class NamespaceHold:
    """A condition that delays failover, assignment or balancing in a namespace."""

    kind: HoldKind
    reason: str
    message: str
    needs_attention: bool = True
    """False if the hold is brief, harmless, or an operator's choice."""
    retry_in_s: float | None = None
    """Seconds until the leader acts by itself, if that is scheduled."""


def remedy(namespace: str, reason: str) -> str:
    """How to end a hold with this reason."""
    ctl = f"shardctl -n {namespace}"
    return _REMEDIES[reason].format(
        ctl=ctl,
        set=f"shardctl namespace update {namespace} --set",
        proceed=f"{ctl} mass-failure proceed --reason TEXT",
    )


def list_holds(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, now: float, at_ms: int
) -> list[NamespaceHold]:
    """The current holds, at most one per kind and reason."""
    return [
        *_failover(namespace, soft, now, at_ms),
        *_unreachable(namespace, soft),
        *_faults(namespace, soft, now, at_ms),
        *_imports(namespace, at_ms),
        *_refused_joins(soft, now),
        *_limits(namespace, soft, fleet),
        *_failing_starts(namespace, soft, now),
        *_passes(namespace, soft, fleet, now, at_ms),
        *_capacity(namespace, soft, fleet),
        *_parks(namespace, soft, now),
        *_backoffs(namespace, soft, now),
        *_saturation(namespace, soft, fleet),
    ]


def why_no_rebalance(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> str:
    """Why a requested rebalance would move nothing; empty if it can start."""
    return why_stopped(namespace, soft, now, at_ms) or _dry_run(namespace)


def why_idle(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> str:
    """Why the balancer moves nothing. Reasons that depend on loads come from the last pass."""
    last = (
        soft.balancer.last_pass.skipped
        if soft.balancer.last_pass and soft.balancer.urgency.trigger is None
        else ""
    )
    return (
        why_held_up(namespace, soft, now, at_ms)
        or _dry_run(namespace)
        or (last if last in (STALE_DATA, LISTENING) else "")
    )


def _dry_run(namespace: NamespaceState) -> str:
    return "dry_run" if namespace.info.policy.balancer.mode is BalancerMode.DRY_RUN else ""


def _failover(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> Iterator[NamespaceHold]:
    alarm, policy, hold = namespace.info.mass_failure, namespace.info.policy, soft.mass_failure.hold
    if alarm is None or not alarm.is_holding:
        return
    held = f"{alarm.silent} of {alarm.total} executors are unresponsive; failover is paused"
    limit_s = hold_limit_s(policy)
    if limit_s is None:
        is_unset = policy.mass_failure_hold_s is None
        setting = "mass_failure_hold_s=null" if is_unset else "on_lease_loss=continue"
        yield NamespaceHold(HoldKind.FAILOVER, "indefinite", f"{held} indefinitely ({setting}).")
        return
    left_s = (
        limit_s - (at_ms - alarm.since_ms) / 1000
        if hold is None
        else max(hold.since + limit_s, hold.returned_at + policy.lease_ttl_s) - now
    )
    silent = soft.leases.silent(policy.lease_ttl_s, now)
    executors = soft.roster.refreshed(namespace).executors
    has_target = any(
        executor.is_open and name not in silent for name, executor in executors.items()
    )
    if not has_target or (hold is not None and hold.lacks_room):
        message = f"{held}: live executors have no room for their shards."
        yield NamespaceHold(HoldKind.FAILOVER, "lacks_room", message)
    else:
        left_s = max(0.0, left_s)
        message = f"{held} for {ceil(left_s)} s more."
        yield NamespaceHold(HoldKind.FAILOVER, "waiting", message, retry_in_s=left_s)


def _unreachable(namespace: NamespaceState, soft: SoftState) -> Iterator[NamespaceHold]:
    hosts = unreachable_hosts(namespace, soft)
    names = soft.cut_offs.workers.keys() & namespace.executors.keys()
    cut_off = list_names(names - soft.cut_offs.without_store)
    if hosts:
        message, reason = describe_unreachable(hosts), "no_response"
        if cut_off:
            message += f" Cut off, so that other workers take their shards: {cut_off}."
        if soft.cut_offs.is_too_wide:
            message += " Requests fail, because too few workers would be left to take the shards."
            reason = "too_wide"
        yield NamespaceHold(HoldKind.UNREACHABLE, reason, message)
    elif cut_off:
        message = f"Cut-off workers return once no fault is reported for a while: {cut_off}."
        yield NamespaceHold(HoldKind.UNREACHABLE, "returning", message, needs_attention=False)


def _faults(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> Iterator[NamespaceHold]:
    described = {
        HoldKind.FAILING: describe_failing(namespace, soft),
        HoldKind.SLOW_START: describe_slow_starts(soft, at_ms),
        HoldKind.EXECUTOR_WARNING: describe_warnings(soft),
        HoldKind.STORE_FAILING: faults.describe_failing_stores(namespace, soft, now),
        HoldKind.UNSAVED: faults.describe_unsaved(soft),
        HoldKind.REQUESTS_FAILING: faults.describe_failing_requests(namespace, soft, now),
        HoldKind.STRAY: faults.describe_strays(namespace, soft, now),
        HoldKind.STOP_FAILED: faults.describe_failed_stops(namespace, at_ms),
        HoldKind.EXECUTORS_LOST: faults.describe_crashes(namespace, at_ms),
        HoldKind.UNASSIGNED: faults.describe_unassigned(namespace, soft, now),
        HoldKind.HANDOFF_STUCK: faults.describe_stuck_handoff(soft, now),
    }
    return (NamespaceHold(kind, kind.value, text) for kind, text in described.items() if text)


def _imports(namespace: NamespaceState, at_ms: int) -> Iterator[NamespaceHold]:
    if namespace.info.is_restoring:
        message = "No shard starts, because a restore has not ended."
        yield NamespaceHold(HoldKind.IMPORT, "restoring", message)
    if names := awaited_executors(namespace, at_ms):
        left_s = (namespace.info.import_wait_until_ms - at_ms) / 1000
        message = f"Imported shards wait {ceil(left_s)} s more for {list_names(names)} to join."
        yield NamespaceHold(HoldKind.IMPORT, "not_joined", message, retry_in_s=left_s)


def _refused_joins(soft: SoftState, now: float) -> Iterator[NamespaceHold]:
    refused = soft.rollout.refused_join
    if refused is not None and now - refused.at < REFUSED_JOIN_S:
        message = f"Executor {refused.executor} cannot join: {refused.why}."
        yield NamespaceHold(HoldKind.JOIN_REFUSED, "join_refused", message)


def _limits(namespace: NamespaceState, soft: SoftState, fleet: Fleet) -> Iterator[NamespaceHold]:
    pools = pool_statuses(namespace, soft, fleet) if namespace.has_limits else []
    for obstacle in sorted({pool.obstacle for pool in pools if pool.obstacle}):
        affected = [pool for pool in pools if pool.obstacle is obstacle]
        count, key = sum(pool.waiting for pool in affected), affected[0].example or ""
        message = f"{count} shard(s) wait, such as {key!r}: {describe_wait(namespace, key)}."
        yield NamespaceHold(HoldKind.NO_ROOM, obstacle.value, message)
    outside = sum(pool.outside for pool in pools if not pool.may_run_outside)
    over = sum(pool.over_ceiling for pool in pools)
    counts = {"shard(s) run outside their pool": outside, "executor(s) exceed a ceiling": over}
    if outside or over:
        message = "; ".join(f"{count} {what}" for what, count in counts.items() if count) + "."
        yield NamespaceHold(HoldKind.MISPLACED, "misplaced", message)


def _failing_starts(
    namespace: NamespaceState, soft: SoftState, now: float
) -> Iterator[NamespaceHold]:
    if fence := soft.failures.fence_ahead(namespace, now):
        message = (
            f"Shard {fence.key!r} is fenced out: its store has epoch {fence.epoch},"
            " which another cluster issued."
        )
        yield NamespaceHold(HoldKind.STARTS_FAILING, "fenced_out", message)
    if count := soft.failures.unexplained():
        message = f"Balancing is stopped: {count} shard(s) failed to start, and none started since."
        yield NamespaceHold(HoldKind.STARTS_FAILING, STARTS_FAILING, message)


def _passes(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, now: float, at_ms: int
) -> Iterator[NamespaceHold]:
    reason = why_idle(namespace, soft, now, at_ms)
    plan = soft.balancer.last_pass.plan if soft.balancer.last_pass else None
    if reason in (STARTS_FAILING, "store_failing"):  # these have holds of their own
        return
    if reason:
        last = next(reversed(soft.balancer.decisions.history), None)
        lasts = last is not None and last.outcome == reason and at_ms - last.first_ms >= BRIEF_MS
        needs_attention = lasts and _is_harmful(namespace, soft, fleet, reason)
        message = f"Balancing is skipped: {messages.SKIPS[reason]}."
        yield NamespaceHold(HoldKind.SKIPPED, reason, message, needs_attention)
    elif plan is not None and (blocked := plan.blocked) is not None:
        message = f"Executor {blocked.executor} is not relieved: {messages.BLOCKS[blocked.reason]}."
        is_lasting = blocked.reason in _LASTING_BLOCKS
        yield NamespaceHold(HoldKind.BLOCKED, blocked.reason.value, message, is_lasting)
    elif plan is not None and plan.stop in _LEFT_UNEVEN and _is_uneven(namespace, fleet):
        message = f"Load is left uneven: {messages.STOPS[plan.stop]}."
        yield NamespaceHold(HoldKind.SKIPPED, plan.stop.value, message, needs_attention=False)


def _capacity(namespace: NamespaceState, soft: SoftState, fleet: Fleet) -> Iterator[NamespaceHold]:
    """Yield a hold if an executor is above the high mark, and stays there without more of them."""
    mark, available = namespace.info.policy.balancer.high_mark, len(fleet.open_executors)
    if mark is None or is_within(load_distribution(fleet).figures.hottest_utilisation, mark):
        return
    needed = executors_needed(namespace, soft, fleet)
    if needed is not None and needed > available:
        message = (
            f"Staying within the high mark of {mark:g} takes {needed} executors (now {available})."
        )
        yield NamespaceHold(HoldKind.CAPACITY, "too_few", message)


def _is_uneven(namespace: NamespaceState, fleet: Fleet) -> bool:
    gap = namespace.info.policy.balancer.start_gap
    return load_distribution(fleet).figures.max_over_mean > 1.0 + gap


def _is_harmful(namespace: NamespaceState, soft: SoftState, fleet: Fleet, skipped: str) -> bool:
    if skipped in (LISTENING, "mixed_versions"):
        return _is_uneven(namespace, fleet) and not is_quiet(namespace, soft, fleet)
    return skipped in (STALE_DATA, "suspect_executor")


def _parks(namespace: NamespaceState, soft: SoftState, now: float) -> Iterator[NamespaceHold]:
    if keys := namespace.strikes.auto_parked:
        left_s = _soonest(map(soft.parks.retry_at, keys), now)
        retry = "" if left_s is None else f" Next retry in {ceil(left_s)} s."
        message = f"Shards parked after crashes or failed starts: {list_names(keys)}.{retry}"
        yield NamespaceHold(HoldKind.PARKED, "poison", message, retry_in_s=left_s)


def _backoffs(namespace: NamespaceState, soft: SoftState, now: float) -> Iterator[NamespaceHold]:
    excluded = backed_off(namespace, soft, now)
    for reason in BackoffReason:
        if names := [name for name, why in excluded.items() if why is reason]:
            left_s = _soonest(map(soft.backoff.probe_at, names), now)
            probe = "A probe is running." if left_s is None else f"Next probe in {ceil(left_s)} s."
            cause = reason.replace("_", " ")
            message = f"Executors that get no shards after {cause}: {list_names(names)}. {probe}"
            yield NamespaceHold(HoldKind.BACKED_OFF, reason.value, message, retry_in_s=left_s)


def _saturation(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet
) -> Iterator[NamespaceHold]:
    """Yield a hold for the saturated executors that moves cannot relieve."""
    saturated = [s for s in fleet.executors if is_saturated(namespace, soft, s.name)]
    if not saturated or not fleet.open_executors:
        return
    policy = namespace.info.policy
    recent = {
        name: (soft.loads.recent(name) if count else None) or RecentLoad(fleet.loads[name], 0.0)
        for name, count in fleet.counts.items()
    }
    by_count = counts_shards(policy, fleet)
    relievable = set(() if by_count else find_relievable(policy.balancer, fleet.executors, recent))
    if names := [executor.name for executor in saturated if executor.name not in relievable]:
        message = f"Saturated executors that moves cannot relieve: {list_names(names)}."
        yield NamespaceHold(HoldKind.SATURATED, "by_count" if by_count else "no_relief", message)


def _soonest(times: Iterator[float | None], now: float) -> float | None:
    return min((max(0.0, at - now) for at in times if at is not None), default=None)
