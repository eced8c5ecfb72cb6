"""Chooses the workers that are cut off, and those that return. `decide_cut_offs` has the steps.

It changes only the soft state. `cut_offs.py` turns the result into cordons.

Broken pairs are covered greedily, starting with the worker in the most pairs, so one broken worker
is blamed instead of its many peers. An earlier choice stays while it covers every pair, so that a
restart does not swap two equal hosts. A detour through a third worker would avoid the moves, but
would not help with two hosts. A pair from `call_ports.py` needs no choice: its target is at fault.

A worker returns once there has been no reason to cut it off for longer than a new leader needs to
confirm the pairs again. The wait doubles whenever the worker is soon cut off again.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from coordinator.core.failures.decisions.cut_off_rules import RULES, Emptied, Limit, Returns
from coordinator.core.failures.decisions.health_checks import (
    choose_never_healthy,
    choose_unhealthy,
)
from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.failures.health.verdict import Signal, judge
from coordinator.core.failures.trackers.broken_links import RESPONSE_S, BrokenPairs, round_scale
from coordinator.core.model.actions import CutOff, targets_of
from coordinator.core.model.types import Executor
from coordinator.core.planner.cover import cover
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

SETTLE_ROUNDS_MAX: Final = 3
"""The longest wait for the pairs to settle. Reports about busy workers may never end."""


class _Workers(NamedTuple):
    """The workers that one decision considers. All maps are by the worker's name."""

    silent: set[str]
    """Those without a recent heartbeat. Their reports prove nothing."""
    host_of: dict[str, str]
    """For those that are not silent."""
    pool_of: dict[str, str]
    """For those that no operator has taken out of service."""
    live_pool_of: dict[str, str]
    """For those that are in service and not silent."""


def decide_cut_offs(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Judge each cause in turn. A worker with several gets the first of them."""
    workers, scale = _find_workers(namespace, soft, now), round_scale(namespace)
    # Any shard is better off on a worker that some requests reach than on none.
    for name in _without_substitute(soft.cut_off.keys(), workers.pool_of):
        soft.exclusions.release(Fault.CUT_OFF, name, now)

    unreachable = _decide_on_links(soft, workers, scale, now)

    without_store = _choose_without_store(soft, workers, unreachable)
    _cut_off(soft, without_store, CutOff.NO_STORE, scale, now)

    faulty = unreachable | without_store
    unhealthy, over_limit = _choose_unhealthy(namespace, soft, workers, faulty)
    _cut_off(soft, unhealthy, CutOff.UNHEALTHY, scale, now)

    for name, row in soft.cut_off.items():
        if name in unreachable:
            row.cause = CutOff.UNREACHABLE
    _decide_on_returns(soft, faulty | unhealthy | workers.silent, over_limit, scale, now)
    _decide_on_new_workers(namespace, soft, workers, now)


def is_out_of_service(namespace: NamespaceState, record: Executor) -> bool:
    """Whether an operator has drained or cordoned the executor."""
    cordons = (namespace.cordons.get(target) for target in targets_of(record))
    is_cordoned = any(cordon is not None and not cordon.is_automatic for cordon in cordons)
    return is_cordoned or namespace.is_draining(record)


def _find_workers(namespace: NamespaceState, soft: SoftState, now: float) -> _Workers:
    expected = soft.roster.refreshed(namespace).expected
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    host_of = {name: record.profile.host for name, record in expected.items() if name not in silent}
    pool_of = {
        name: namespace.pool_of(record)
        for name, record in expected.items()
        if not is_out_of_service(namespace, record)
    }
    live_pool_of = {name: pool for name, pool in pool_of.items() if name not in silent}
    return _Workers(silent, host_of, pool_of, live_pool_of)


def _decide_on_links(soft: SoftState, workers: _Workers, scale: float, now: float) -> set[str]:
    """Choose and return one side of each broken pair. Cut it off once the pairs have settled."""
    soft.ports.forget_old(now)
    links, of_ports = soft.links, soft.ports.pairs(workers.host_of)
    reported = [*soft.traffic.pairs(workers.host_of).items(), *of_ports.items()]
    links.record(frozenset(pair for pair, is_sure in reported if is_sure), now)
    links.closed_ports = {target for (_, target), is_sure in of_ports.items() if is_sure}
    out_of_service = workers.host_of.keys() - workers.live_pool_of
    uncovered = [pair for pair in links.pairs if links.closed_ports.isdisjoint(pair)]
    chosen = cover(uncovered, workers.host_of, closed=out_of_service, earlier=soft.cut_off)
    chosen |= links.closed_ports
    has_doubts = not all(is_sure for _, is_sure in reported)
    new = chosen - soft.cut_off.keys()
    allowed: set[str] = set()
    if not _is_majority(chosen, workers):
        allowed = new - _without_substitute(chosen, workers.live_pool_of)
    links.is_too_wide = allowed != new
    if not allowed:
        links.waiting_since = None
    elif _has_settled(links, now, scale * RESPONSE_S, has_doubts=has_doubts):
        links.waiting_since = None
        for name in allowed:
            soft.exclusions.exclude(Fault.CUT_OFF, name, now, scale)
        _make_room_for(chosen, soft, workers, now)
    return chosen


def _make_room_for(chosen: set[str], soft: SoftState, workers: _Workers, now: float) -> None:
    """Let all other workers return, if too many are cut off together with the chosen ones."""
    cut_off = soft.cut_off.keys() & workers.host_of
    if _is_majority(cut_off, workers) or _without_substitute(cut_off, workers.live_pool_of):
        for name in cut_off - chosen:
            soft.exclusions.release(Fault.CUT_OFF, name, now)


def _is_majority(names: AbstractSet[str], workers: _Workers) -> bool:
    """Such workers stay: they still serve some requests, and the rest could not take their load."""
    return 2 * len(names) > len(workers.host_of)


def _has_settled(state: BrokenPairs, now: float, one_round_s: float, *, has_doubts: bool) -> bool:
    """Whether the pairs are complete. The first ones of a fault could point to the wrong side."""
    if state.waiting_since is None:
        state.waiting_since = now
    is_quiet = not has_doubts and now - state.grown_at >= one_round_s
    return is_quiet or now - state.waiting_since >= SETTLE_ROUNDS_MAX * one_round_s


def _choose_without_store(soft: SoftState, workers: _Workers, unreachable: set[str]) -> set[str]:
    """Return the workers whose store fails while another's works, and record the verdict."""
    # A worker in a broken pair can take no shards, however well its store works.
    evidence = soft.traffic.store_evidence(among=workers.live_pool_of.keys() - unreachable)
    earlier = {name for name, row in soft.cut_off.items() if row.cause is CutOff.NO_STORE}
    verdict = judge(evidence, workers.live_pool_of, earlier)
    soft.verdicts.without_store = verdict.blamed
    if verdict.is_outage:
        soft.verdicts.outages.add(Signal.STORE)
    return verdict.blamed


def _choose_unhealthy(
    namespace: NamespaceState, soft: SoftState, workers: _Workers, faulty: set[str]
) -> tuple[set[str], set[str]]:
    """Return the workers to empty for their health check, and those that are over its limit."""
    limited = {n for n, row in soft.cut_off.items() if RULES[row.cause].limit is Limit.HALF_OF_POOL}
    unhealthy, over_limit = choose_unhealthy(
        namespace,
        soft,
        workers.pool_of,
        silent=workers.silent,
        faulty=faulty,
        earlier=(limited & workers.pool_of.keys()) - faulty,
        emptied=_emptied(soft),
    )
    soft.verdicts.unhealthy = unhealthy
    return unhealthy, over_limit


def _decide_on_returns(
    soft: SoftState, failing: set[str], over_limit: set[str], scale: float, now: float
) -> None:
    """Begin the delay again for the workers that still fail, and end those that have passed."""
    for name, row in soft.cut_off.items():
        if RULES[row.cause].returns is Returns.AT_ONCE:
            continue
        if name in over_limit:
            soft.exclusions.release(Fault.CUT_OFF, name, now)
        elif name in failing:
            row.until = now + scale * row.delay_s
        elif now >= row.until:
            soft.exclusions.release(Fault.CUT_OFF, name, now)
            soft.health_checks.forgive(name)


def _decide_on_new_workers(
    namespace: NamespaceState, soft: SoftState, workers: _Workers, now: float
) -> None:
    """Cut off the workers that have never been healthy. Each returns as soon as it is."""
    waiting = choose_never_healthy(namespace, soft, workers.pool_of, now, emptied=_emptied(soft))
    for name, row in soft.cut_off.items():
        if RULES[row.cause].returns is Returns.AT_ONCE and name not in waiting:
            soft.exclusions.release(Fault.CUT_OFF, name, now)
    for name in waiting:
        soft.exclusions.exclude_until_healthy(name, now)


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


def _emptied(soft: SoftState) -> set[str]:
    """The workers that are cut off for a cause that takes their shards away."""
    rows = soft.cut_off
    return {name for name in rows if RULES[rows[name].cause].emptied is not Emptied.NEVER}


def _without_substitute(names: AbstractSet[str], pool_of: Mapping[str, str]) -> set[str]:
    """Those of the named workers whose pool has no others among `pool_of`."""
    served = {pool for name, pool in pool_of.items() if name not in names}
    return {name for name in names & pool_of.keys() if pool_of[name] not in served}
