"""Cuts off the workers that send heartbeats, but cannot reach the others or their own store.

The leader cordons such a worker, which tells routers and later leaders. Its shards leave by
ordinary handoffs, so a wrong choice costs moves but cannot give a shard two owners.
"""

from collections.abc import Set as AbstractSet
from typing import Final

from coordinator.core.commands import Command, EndCordon, StartCordon
from coordinator.core.controller.failures.failed_starts_and_tasks import DECISION_INTERVAL_S
from coordinator.core.controller.messages import COORDINATOR
from coordinator.core.health.exclusions import Fault
from coordinator.core.health.verdict import Signal, judge
from coordinator.core.model.actions import CUT_OFF_REASON, NO_STORE_REASON, targets_of
from coordinator.core.model.types import Executor, TargetKind
from coordinator.core.planner.cover import cover
from coordinator.core.rules import admin
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.failures.broken_links import RESPONSE_S, BrokenPairs, round_scale
from coordinator.core.tracking.soft_state import SoftState

SETTLE_ROUNDS_MAX: Final = 3
"""The longest wait for the pairs to settle. Reports about busy workers may never end."""

NO_STORE_CORDON_MS: Final = 3_600_000
"""The life of a cordon that an older leader would not end. A current leader sets it again."""


def plan_cut_offs(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Cordon the workers that are cut off, and end the cordons of those that have returned."""
    if now >= soft.links.next_at:
        soft.links.next_at = now + DECISION_INTERVAL_S
        soft.verdicts.outages.discard(Signal.STORE)
        if soft.cut_off or soft.links.pairs or soft.traffic.has_failures:
            _decide(namespace, soft, now)
    workers, cordons = soft.cut_off, namespace.cordons
    name, kind = namespace.info.name, TargetKind.EXECUTOR
    ends: list[Command] = [
        EndCordon(namespace=name, kind=kind, target=cordon.target, by=COORDINATOR, at_ms=at_ms)
        for cordon in cordons.values()
        if cordon.is_automatic and cordon.target not in workers
    ]
    starts: list[Command] = [
        StartCordon(
            namespace=name,
            kind=kind,
            target=worker,
            reason=NO_STORE_REASON if cut.is_for_store else CUT_OFF_REASON,
            until_ms=at_ms + NO_STORE_CORDON_MS if cut.is_for_store else None,
            by=COORDINATOR,
            at_ms=at_ms,
        )
        for worker, cut in sorted(workers.items())
        if worker in namespace.executors and (kind, worker) not in cordons
    ]
    return ends + starts[: max(0, admin.TARGETS_MAX - len(cordons))]


def known_cut_offs(namespace: NamespaceState) -> list[str]:
    """Name the workers that are cut off, unless an operator has taken them out of service."""
    names = (cordon.target for cordon in namespace.cordons.values() if cordon.is_automatic)
    records = filter(None, map(namespace.executors.get, names))
    return [record.id for record in records if not _is_closed(namespace, record)]


def must_be_emptied(soft: SoftState, executor: str) -> bool:
    """Whether its shards are better off elsewhere. Not so once all stores work, or all fail."""
    row = soft.cut_off.get(executor)
    return row is not None and (not row.is_for_store or executor in soft.verdicts.without_store)


def cut_off_from(soft: SoftState, executor: str) -> str:
    """What the worker is cut off from, for messages."""
    row = soft.cut_off.get(executor)
    return "its store" if row is not None and row.is_for_store else "other workers"


def gives_up_busy_shards(soft: SoftState, worker: str) -> bool:
    """Whether even the shards with running work must leave a cut-off worker.

    Unsaved changes count as work. The time limit of a move would discard them, so they stay until
    the store works again.
    """
    traffic = soft.traffic.of(worker)
    cannot_save = (
        traffic is not None and traffic.store_failing_s is not None and traffic.unsaved_s > 0
    )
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
    pools = {name: pool for name, pool in pools.items() if name in hosts}
    scale = round_scale(namespace)
    unreachable = _decide_on_pairs(soft, hosts, pools, scale, now)
    # A worker in a broken pair can take no shards, however well its store works.
    evidence = soft.traffic.store_evidence(among=pools.keys() - unreachable)
    verdict = judge(evidence, pools, {n for n, row in soft.cut_off.items() if row.is_for_store})
    soft.verdicts.without_store = verdict.blamed
    if verdict.is_outage:
        soft.verdicts.outages.add(Signal.STORE)
    for name in verdict.blamed - soft.cut_off.keys():
        soft.exclusions.exclude(Fault.CUT_OFF, name, now, scale)
    faulty = unreachable | verdict.blamed
    for name, row in soft.cut_off.items():
        if name in faulty:
            row.is_for_store = name in verdict.blamed
        if name in faulty or name in silent:
            row.until = now + scale * row.delay_s
        elif now >= row.until:
            soft.exclusions.release(Fault.CUT_OFF, name, now)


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
