"""Lists the executors that get no shards after failures or crashes, and lets them return."""

from collections.abc import Set as AbstractSet
from math import inf
from typing import Final

from coordinator.core.health.exclusions import BACKOFFS, Fault
from coordinator.core.health.retries import MEMORY_S, PROOF_S
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.failures.crashes import (
    NO_CRASH,
    REASSIGN_ALL,
    CrashVerdict,
    crashed_elsewhere,
)
from coordinator.core.tracking.soft_state import SoftState

CRASHING_RATIO_MAX: Final = 1 / 3
"""The largest fraction of the fleet that is backed off for crashes. If more executors crash
repeatedly, none is backed off: the rest would be overloaded."""

PROBE_WINDOW_PROOFS: Final = 6
"""How long to wait for a probe's result, in multiples of the time that it must work. Without one
(the balancer may be off), the executor returns to service, unless a probe is still starting."""


def backed_off(namespace: NamespaceState, soft: SoftState, now: float) -> dict[str, Fault]:
    """The executors that get no shards now only because of failures or crashes.

    At least one executor of each pool stays available.
    """
    if not soft.verdicts.suspects and not any(soft.exclusions.rows[fault] for fault in BACKOFFS):
        return {}
    pools: dict[str, set[str]] = {}
    for name, pool in eligible_pools(namespace, soft, now).items():
        pools.setdefault(pool, set()).add(name)
    excluded: dict[str, Fault] = {}
    for pool in sorted(pools):
        excluded |= _backed_off_among(soft, pools[pool])
    return excluded


def _backed_off_among(soft: SoftState, names: AbstractSet[str]) -> dict[str, Fault]:
    failing = names & soft.verdicts.suspects.union(soft.exclusions.active(Fault.FAILURES))
    crashing = names & soft.exclusions.active(Fault.CRASHES).keys()
    if len(crashing) > max(1.0, CRASHING_RATIO_MAX * len(names)):
        crashing = set()
    for group in (failing | crashing, failing):
        if len(group) < len(names):
            return {n: Fault.CRASHES if n in crashing else Fault.FAILURES for n in sorted(group)}
    return {}


def open_names(namespace: NamespaceState, soft: SoftState, now: float) -> set[str]:
    """The executors that can receive shards. Cheaper than `build_fleet`, which also sums loads."""
    return _eligible(namespace, soft, now) - backed_off(namespace, soft, now).keys()


def eligible_pools(namespace: NamespaceState, soft: SoftState, now: float) -> dict[str, str]:
    """The pool of each executor that is open or only backed off."""
    names = _eligible(namespace, soft, now)
    return {name: namespace.pool_of(namespace.executors[name]) for name in names}


def _eligible(namespace: NamespaceState, soft: SoftState, now: float) -> set[str]:
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    executors = soft.roster.refreshed(namespace).executors
    return {name for name, executor in executors.items() if executor.is_open} - silent


def is_working(soft: SoftState, shard: Shard) -> bool:
    """Whether the shard's owner reports that it has started, and that it is not failing."""
    if shard.executor not in soft.unstarted or soft.unstarted.since_ms(shard) is not None:
        return False
    series = soft.tasks.of_shard(shard)
    return series is None or not (series.is_down or series.signal)


def end_backoffs(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Return the executors on which a new shard has worked, or whose probe has no result."""
    for fault in BACKOFFS:
        for name, row in soft.exclusions.active(fault).items():
            new = [key for key, epoch in namespace.owned(name).items() if epoch > row.epoch]
            works = any(passes_probe(soft, namespace.shards[key], row.job) for key in new)
            row.works_since = min(row.works_since, now) if works else inf
            is_proven = soft.heard_at(name) - row.works_since >= row.proof_s
            is_overdue = now >= row.until + PROBE_WINDOW_PROOFS * row.proof_s
            is_starting = bool(new) and soft.unstarted.started_epoch(name) <= row.epoch
            if is_proven or (is_overdue and not is_starting):
                soft.exclusions.release(fault, name, now)
            if is_proven and fault is Fault.FAILURES:
                row.incidents, row.proof_s = set(), PROOF_S


def passes_probe(soft: SoftState, shard: Shard, job: str | None) -> bool:
    """Whether the shard works, including the job for which its owner was backed off."""
    if job is not None and soft.job_failures.failure(shard.executor or "", job, shard.key):
        return False
    return is_working(soft, shard)


def on_crash_trial(soft: SoftState, now: float) -> list[str]:
    """The shards that were parked for crashes, and just retried. One crash parks them again."""
    return soft.parks.retried_after_crashes(since=now - MEMORY_S)


def assess_crash(
    namespace: NamespaceState, soft: SoftState, executor: str, incarnation: str, now: float
) -> CrashVerdict:
    """Decide whether an incarnation's end was a crash, and record it if so.

    An executor that announced its shutdown or was evicted did not crash.
    """
    record = namespace.executors.get(executor)
    if record is None or incarnation not in (record.incarnation, record.predecessor):
        return NO_CRASH
    is_present = record.incarnation == incarnation
    if is_present and (record.evicted or record.predecessor is not None):
        return NO_CRASH
    if is_present and record.profile.status is ExecutorStatus.LEAVING:
        return NO_CRASH
    if (executor, incarnation) in soft.reports.leaving:
        return NO_CRASH
    heard_at = soft.leases.last_heard(executor)
    if heard_at is not None and soft.crashes.crashed_since(executor, incarnation, heard_at):
        return NO_CRASH  # it was already silent when it inherited from a crashed incarnation
    verdict = soft.crashes.record_crash(namespace, executor, incarnation, now)
    owned = namespace.owned(executor)
    if verdict.is_crash and any(key in owned for key in on_crash_trial(soft, now)):
        return REASSIGN_ALL
    held = (namespace.shards[key] for key in namespace.strikes.owned(executor))
    is_shared = now < soft.crashes.storm_until or namespace.info.mass_failure is not None
    arrived = (shard for shard in held if shard.cause is not Cause.RESTART)
    if is_shared or any(crashed_elsewhere(shard, executor) for shard in arrived):
        return verdict
    # Shards that it inherits prove nothing, so only a probe ends this backoff.
    soft.exclusions.record_incident(Fault.CRASHES, executor, incarnation, inf, now)
    if verdict.is_crash and executor in _backed_off_among(soft, namespace.executors.keys()):
        return REASSIGN_ALL
    return verdict
