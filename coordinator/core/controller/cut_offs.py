"""Cuts off the workers that send heartbeats, but cannot reach the others or their own store.

The leader cordons such a worker, which tells routers and later leaders. Its shards leave by
ordinary handoffs, so a wrong choice costs moves but cannot give a shard two owners.
"""

from collections.abc import Set as AbstractSet
from typing import Final

from coordinator.core.commands import Command, EndCordon, StartCordon
from coordinator.core.controller.messages import COORDINATOR
from coordinator.core.model.actions import CUT_OFF_REASON, NO_STORE_REASON, targets_of
from coordinator.core.model.types import Executor, TargetKind
from coordinator.core.planner.cover import cover
from coordinator.core.rules import admin
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.cut_offs import CutOffTracker
from coordinator.core.tracking.soft_state import SoftState
from coordinator.core.tracking.traffic import RESPONSE_S

DECISION_INTERVAL_S: Final = 0.5

SETTLE_ROUNDS_MAX: Final = 3
"""The longest wait for the pairs to settle. Reports about busy workers may never end."""

NO_STORE_CORDON_MS: Final = 3_600_000
"""The life of a cordon that an older leader would not end. A current leader sets it again."""


def round_s(namespace: NamespaceState) -> float:
    """The time in which every worker probes the others and reports the result."""
    return max(namespace.info.policy.heartbeat_interval_s, RESPONSE_S)


def plan_cut_offs(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Cordon the workers that are cut off, and end the cordons of those that have returned."""
    state, cordons = soft.cut_offs, namespace.cordons
    if now >= state.next_at:
        state.next_at = now + DECISION_INTERVAL_S
        if state.workers or state.pairs or soft.traffic.has_failures:
            _decide(namespace, soft, now)
    name, kind = namespace.info.name, TargetKind.EXECUTOR
    ends: list[Command] = [
        EndCordon(namespace=name, kind=kind, target=cordon.target, by=COORDINATOR, at_ms=at_ms)
        for cordon in cordons.values()
        if cordon.is_automatic and cordon.target not in state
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
        for worker, cut in sorted(state.workers.items())
        if worker in namespace.executors and (kind, worker) not in cordons
    ]
    return ends + starts[: max(0, admin.TARGETS_MAX - len(cordons))]


def gives_up_busy_shards(soft: SoftState, worker: str) -> bool:
    """Whether even the shards with running work must leave a cut-off worker.

    Unsaved changes count as work. The time limit of a move would discard them, so they stay until
    the store works again.
    """
    traffic = soft.traffic.of(worker)
    cannot_save = (
        traffic is not None and traffic.store_failing_s is not None and traffic.unsaved_s > 0
    )
    return soft.cut_offs.must_be_emptied(worker) and not cannot_save


def _decide(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    state, expected = soft.cut_offs, soft.roster.refreshed(namespace).expected
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    hosts = {name: record.profile.host for name, record in expected.items() if name not in silent}
    reported = soft.traffic.pairs(hosts)
    state.record_pairs(frozenset(pair for pair, is_sure in reported.items() if is_sure), now)
    pools = {
        name: namespace.pool_of(record)
        for name, record in expected.items()
        if not _is_closed(namespace, record)
    }
    # Any shard is better off on a worker that some requests reach than on none.
    stranded = _without_substitute(state.workers.keys(), pools)
    state.release(stranded, now)
    needed = cover(state.pairs, hosts, closed=hosts.keys() - pools, earlier=state.workers)
    for name in state.workers.keys() & (needed | silent):
        state.workers[name].needed_at = now
    live_pools = {name: pool for name, pool in pools.items() if name in hosts}
    new = needed - state.workers.keys()
    allowed = (
        new - _without_substitute(needed, live_pools) if 2 * len(needed) <= len(hosts) else set()
    )
    state.is_too_wide = allowed != new
    one_round_s, has_doubts = round_s(namespace), not all(reported.values())
    if not allowed:
        state.waiting_since = None
    elif _has_settled(state, now, one_round_s, has_doubts=has_doubts):
        state.waiting_since = None
        state.cut_off(allowed, now)
        all_cut = state.workers.keys() & hosts
        if 2 * len(all_cut) > len(hosts) or _without_substitute(all_cut, live_pools):
            state.release(all_cut - needed, now)  # they make room for the new choice
    for name in state.workers.keys() & needed:
        state.workers[name].is_for_store = False
    # A worker in a broken pair can take no shards, however well its store works.
    comparable = {name: pool for name, pool in live_pools.items() if name not in needed}
    _decide_on_stores(soft, comparable, now)
    over = [
        n for n, cut in state.workers.items() if now - cut.needed_at >= cut.rounds * one_round_s
    ]
    state.release(over, now)


def _decide_on_stores(soft: SoftState, pools: dict[str, str], now: float) -> None:
    """Cut off the workers whose store fails. Even a majority, because they can serve no new key."""
    state = soft.cut_offs
    known = {name for name, cut in state.workers.items() if cut.is_for_store}
    state.without_store = soft.traffic.without_store(pools, known)
    state.cut_off(state.without_store - state.workers.keys(), now)
    for name in state.without_store:
        state.workers[name].needed_at = now
        state.workers[name].is_for_store = True


def _has_settled(state: CutOffTracker, now: float, one_round_s: float, *, has_doubts: bool) -> bool:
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
