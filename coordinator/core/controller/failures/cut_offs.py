"""Cuts off the workers that send heartbeats, but cannot do their work.

Such a worker cannot reach the others or its own store, or it fails its health check. The leader
cordons it, which tells routers and later leaders. Its shards leave by ordinary handoffs, so a wrong
choice costs moves but cannot give a shard two owners. `RULES` has what differs between the causes.
"""

from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import Final, NamedTuple

from coordinator.core.commands import Command, EndCordon, StartCordon
from coordinator.core.controller.failures.failed_starts_and_tasks import DECISION_INTERVAL_S
from coordinator.core.controller.failures.health_checks import (
    choose_never_healthy,
    choose_unhealthy,
)
from coordinator.core.controller.messages import COORDINATOR
from coordinator.core.health.exclusions import Fault
from coordinator.core.health.verdict import Signal, judge
from coordinator.core.model.actions import Cordon, CutOff, targets_of
from coordinator.core.model.types import Executor, TargetKind
from coordinator.core.planner.cover import cover
from coordinator.core.rules import admin
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.failures.broken_links import RESPONSE_S, BrokenPairs, round_scale
from coordinator.core.tracking.soft_state import SoftState

SETTLE_ROUNDS_MAX: Final = 3
"""The longest wait for the pairs to settle. Reports about busy workers may never end."""

SAVE_S: Final = 3.0
"""An unhealthy worker whose change stays unsaved for so long may be unable to save it."""


class Emptied(Enum):
    """When a cut-off worker must give up its shards."""

    ALWAYS = auto()
    WHILE_BLAMED = auto()
    """Only while it fails and a peer works."""
    NEVER = auto()


class Limit(Enum):
    """How many workers may be cut off. In any case, each pool keeps one in service."""

    HALF_OF_NAMESPACE = auto()
    """`_decide_on_pairs` applies it while it chooses the side of each broken link."""
    HALF_OF_POOL = auto()
    """Those that are emptied for other causes count too."""
    NONE = auto()


class Returns(Enum):
    """When a cut-off ends."""

    AFTER_DELAY = auto()
    """Its fault must stay away for a delay, which doubles at each relapse."""
    AT_ONCE = auto()


class Rules(NamedTuple):
    """How the leader treats one cause."""

    emptied: Emptied
    limit: Limit
    returns: Returns
    description: str
    """The words after "cut off" in a message."""


RULES: Final = {
    CutOff.UNREACHABLE: Rules(
        emptied=Emptied.ALWAYS,
        limit=Limit.HALF_OF_NAMESPACE,
        returns=Returns.AFTER_DELAY,
        description="from other workers",
    ),
    CutOff.NO_STORE: Rules(
        emptied=Emptied.WHILE_BLAMED,
        limit=Limit.NONE,
        returns=Returns.AFTER_DELAY,
        description="from its store",
    ),
    CutOff.UNHEALTHY: Rules(
        emptied=Emptied.WHILE_BLAMED,
        limit=Limit.HALF_OF_POOL,
        returns=Returns.AFTER_DELAY,
        description="for its failing health check",
    ),
    CutOff.NEVER_HEALTHY: Rules(
        emptied=Emptied.NEVER,
        limit=Limit.NONE,
        returns=Returns.AT_ONCE,
        description="until its health check passes",
    ),
}

_FOR_HEALTH: Final = (CutOff.UNHEALTHY, CutOff.NEVER_HEALTHY)


def plan_cut_offs(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Cordon the workers that are cut off, and end the cordons of those that have returned."""
    health = soft.health_checks
    _notice_untried_workers(namespace, soft)
    if now >= soft.links.next_at or health.is_decision_due:
        soft.links.next_at, health.is_decision_due = now + DECISION_INTERVAL_S, False
        soft.verdicts.outages.discard(Signal.STORE)
        has_bad_checks = health.failing or health.never_passed
        if soft.cut_off or soft.links.pairs or soft.traffic.has_failures or has_bad_checks:
            _decide(namespace, soft, now)
    causes = {worker: row.cause for worker, row in soft.cut_off.items()}
    name, kind, cordons = namespace.info.name, TargetKind.EXECUTOR, namespace.cordons
    ends: list[Command] = [
        EndCordon(namespace=name, kind=kind, target=cordon.target, by=COORDINATOR, at_ms=at_ms)
        for cordon in cordons.values()
        if cordon.is_automatic and _is_outdated(cordon, causes.get(cordon.target))
    ]
    starts: list[Command] = [
        StartCordon(
            namespace=name,
            kind=kind,
            target=worker,
            reason=cause.value,
            by=COORDINATOR,
            at_ms=at_ms,
        )
        for worker, cause in sorted(causes.items())
        if worker in namespace.executors and (kind, worker) not in cordons
    ]
    return ends + starts[: max(0, admin.TARGETS_MAX - len(cordons))]


def _notice_untried_workers(namespace: NamespaceState, soft: SoftState) -> None:
    """Decide at once if a worker that has never passed enters service, as after a drain."""
    health = soft.health_checks
    records = filter(None, map(namespace.executors.get, health.never_passed))
    in_service = {record.id for record in records if namespace.accepts(record)}
    health.is_decision_due |= not in_service <= health.untried_in_service
    health.untried_in_service = in_service


def _is_outdated(cordon: Cordon, cause: CutOff | None) -> bool:
    """Whether the cordon must end. The next step sets another if only its reason was wrong.

    A later leader needs the reason to count the workers that were emptied for their health.
    """
    if cause is None:
        return True
    return cordon.reason != cause and (cause in _FOR_HEALTH or cordon.reason in _FOR_HEALTH)


def known_cut_offs(namespace: NamespaceState) -> list[str]:
    """Name the workers that are cut off, unless an operator has taken them out of service."""
    names = (cordon.target for cordon in namespace.cordons.values() if cordon.is_automatic)
    records = filter(None, map(namespace.executors.get, names))
    return [record.id for record in records if not _is_closed(namespace, record)]


def must_be_emptied(soft: SoftState, executor: str) -> bool:
    """Whether a cut-off worker must give up its shards.

    Unless its links are broken, it keeps them once it works again, or if all workers fail.
    """
    row = soft.cut_off.get(executor)
    if row is None:
        return False
    emptied = RULES[row.cause].emptied
    is_blamed = executor in soft.verdicts.without_store or executor in soft.verdicts.unhealthy
    return emptied is Emptied.ALWAYS or (emptied is Emptied.WHILE_BLAMED and is_blamed)


def describe_cut_off(soft: SoftState, executor: str) -> str:
    """The words after "cut off" in a message."""
    row = soft.cut_off.get(executor)
    return RULES[CutOff.UNREACHABLE if row is None else row.cause].description


def gives_up_busy_shards(soft: SoftState, worker: str) -> bool:
    """Whether even the shards with running work must leave a cut-off worker.

    Unsaved changes count as work. The time limit of a move would discard them, so they stay until
    they are saved.
    """
    traffic, cannot_save = soft.traffic.of(worker), False
    if traffic is not None and traffic.store_failing_s is not None:
        cannot_save = traffic.unsaved_s > 0
    elif traffic is not None and worker in soft.verdicts.unhealthy:
        cannot_save = traffic.unsaved_s >= SAVE_S  # a store counts as failing only for several keys
    return must_be_emptied(soft, worker) and not cannot_save


def _decide(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    expected = soft.roster.refreshed(namespace).expected
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    hosts = {name: record.profile.host for name, record in expected.items() if name not in silent}
    pools = {
        name: namespace.pool_of(record)
        for name, record in expected.items()
        if not _is_closed(namespace, record)
    }
    # Any shard is better off on a worker that some requests reach than on none.
    for name in _without_substitute(soft.cut_off.keys(), pools):
        soft.exclusions.release(Fault.CUT_OFF, name, now)
    live = {name: pool for name, pool in pools.items() if name in hosts}
    scale = round_scale(namespace)
    unreachable = _decide_on_pairs(soft, hosts, live, scale, now)
    without_store = _decide_on_stores(soft, live, unreachable)
    _cut_off(soft, without_store, CutOff.NO_STORE, scale, now)
    faulty = unreachable | without_store
    limited = {n for n, row in soft.cut_off.items() if RULES[row.cause].limit is Limit.HALF_OF_POOL}
    unhealthy, too_many = choose_unhealthy(
        namespace,
        soft,
        pools,
        silent=silent,
        faulty=faulty,
        earlier=(limited & pools.keys()) - faulty,
        emptied=_emptied(soft),
    )
    soft.verdicts.unhealthy = unhealthy
    _cut_off(soft, unhealthy, CutOff.UNHEALTHY, scale, now)
    for name, row in soft.cut_off.items():
        if name in unreachable:
            row.cause = CutOff.UNREACHABLE
        if RULES[row.cause].returns is Returns.AT_ONCE:
            continue
        if name in too_many:
            soft.exclusions.release(Fault.CUT_OFF, name, now)
        elif name in faulty or name in unhealthy or name in silent:
            row.until = now + scale * row.delay_s
        elif now >= row.until:
            soft.exclusions.release(Fault.CUT_OFF, name, now)
            soft.health_checks.forgive(name)
    _decide_on_new_workers(namespace, soft, pools, now)


def _emptied(soft: SoftState) -> set[str]:
    """The workers that are cut off for a cause that takes their shards away."""
    rows = soft.cut_off
    return {name for name in rows if RULES[rows[name].cause].emptied is not Emptied.NEVER}


def _cut_off(
    soft: SoftState, names: AbstractSet[str], cause: CutOff, scale: float, now: float
) -> None:
    """Begin a delay for those that have none yet, and record the cause."""
    rows = soft.cut_off
    for name in names:
        row = rows.get(name)
        if row is None or RULES[row.cause].returns is Returns.AT_ONCE:
            row = soft.exclusions.exclude(Fault.CUT_OFF, name, now, scale)
        row.cause = cause


def _decide_on_stores(
    soft: SoftState, pools: dict[str, str], unreachable: AbstractSet[str]
) -> set[str]:
    """Return the workers whose store fails while another's works."""
    # A worker in a broken pair can take no shards, however well its store works.
    evidence = soft.traffic.store_evidence(among=pools.keys() - unreachable)
    earlier = {name for name, row in soft.cut_off.items() if row.cause is CutOff.NO_STORE}
    verdict = judge(evidence, pools, earlier)
    soft.verdicts.without_store = verdict.blamed
    if verdict.is_outage:
        soft.verdicts.outages.add(Signal.STORE)
    return verdict.blamed


def _decide_on_new_workers(
    namespace: NamespaceState, soft: SoftState, pools: dict[str, str], now: float
) -> None:
    """Cut off the workers that have never been healthy. Each returns as soon as it is."""
    waiting = choose_never_healthy(namespace, soft, pools, now, emptied=_emptied(soft))
    for name, row in soft.cut_off.items():
        if RULES[row.cause].returns is Returns.AT_ONCE and name not in waiting:
            soft.exclusions.release(Fault.CUT_OFF, name, now)
    for name in waiting:
        soft.exclusions.exclude_until_healthy(name, now)


def _decide_on_pairs(
    soft: SoftState, hosts: dict[str, str], pools: dict[str, str], scale: float, now: float
) -> AbstractSet[str]:
    """Choose and return one side of each broken pair. Cut it off once the pairs have settled."""
    links, reported = soft.links, soft.traffic.pairs(hosts)
    links.record(frozenset(pair for pair, is_sure in reported.items() if is_sure), now)
    needed = cover(links.pairs, hosts, closed=hosts.keys() - pools, earlier=soft.cut_off)
    new = needed - soft.cut_off.keys()
    # These workers still serve some requests, and a minority could not take all of their load.
    allowed = new - _without_substitute(needed, pools) if 2 * len(needed) <= len(hosts) else set()
    links.is_too_wide = allowed != new
    if not allowed:
        links.waiting_since = None
    elif _has_settled(links, now, scale * RESPONSE_S, has_doubts=not all(reported.values())):
        links.waiting_since = None
        for name in allowed:
            soft.exclusions.exclude(Fault.CUT_OFF, name, now, scale)
        all_cut = soft.cut_off.keys() & hosts
        if 2 * len(all_cut) > len(hosts) or _without_substitute(all_cut, pools):
            for name in all_cut - needed:  # they make room for the new choice
                soft.exclusions.release(Fault.CUT_OFF, name, now)
    return needed


def _has_settled(state: BrokenPairs, now: float, one_round_s: float, *, has_doubts: bool) -> bool:
    """Whether the pairs are complete. The first ones of a fault could point to the wrong side."""
    if state.waiting_since is None:
        state.waiting_since = now
    is_quiet = not has_doubts and now - state.grown_at >= one_round_s
    return is_quiet or now - state.waiting_since >= SETTLE_ROUNDS_MAX * one_round_s


def _is_closed(namespace: NamespaceState, record: Executor) -> bool:
    """Whether an operator has drained or cordoned the executor."""
    cordons = (namespace.cordons.get(target) for target in targets_of(record))
    is_cordoned = any(cordon is not None and not cordon.is_automatic for cordon in cordons)
    return is_cordoned or namespace.is_draining(record)


def _without_substitute(names: AbstractSet[str], pools: dict[str, str]) -> set[str]:
    """Those of the workers whose pool has no others. `pools` has the pool of each open executor."""
    served = {pool for name, pool in pools.items() if name not in names}
    return {name for name in names & pools.keys() if pools[name] not in served}
