"""Lists the executors that get no shards after failures or crashes, and lets them return.

A backoff is an active row of `Exclusions`. It passes through these states:

    State     The row has          It ends when
    waiting   no `tested_at`       its delay is over, and `probes.py` moves one shard there
    probing   `tested_at`          the probe works; or it has no result in time, which releases it
    proving   `works_since`        the probe has worked for `proof_s`, which releases it
    released  `is_active` false    the row is forgotten

A further incident begins a longer wait. A probe is any shard that the row's `is_probe` accepts, so
one that reaches the executor in another way can also prove it.
"""

from collections.abc import Set as AbstractSet
from typing import Final

from coordinator.core.failures.health.exclusions import BACKOFFS, Exclusion, Fault
from coordinator.core.failures.health.retries import MEMORY_S
from coordinator.core.failures.trackers.successions import Place
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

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
    failing = failing_names(soft)
    processes = crashing_processes(namespace, soft)
    crashing = {name for name, row in processes.items() if row.spared is None}
    excluded: dict[str, Fault] = {}
    for _, names in sorted(pools.items()):
        excluded |= _backed_off_among(names, names & failing, names & crashing)
    return excluded


def _backed_off_among(
    pool: AbstractSet[str], failing: AbstractSet[str], crashing: AbstractSet[str]
) -> dict[str, Fault]:
    """Back off both kinds. If nobody would be left, only the failing ones, or else none."""
    for group in (failing | crashing, failing):
        if len(group) < len(pool):
            return {n: Fault.CRASHES if n in crashing else Fault.FAILURES for n in sorted(group)}
    return {}


def failing_names(soft: SoftState) -> set[str]:
    """The executors on which starts, tasks or jobs fail, or are suspected to."""
    return soft.verdicts.suspects.union(soft.exclusions.active(Fault.FAILURES))


def crashing_processes(namespace: NamespaceState, soft: SoftState) -> dict[str, Exclusion]:
    """The registered executors that belong to a crash loop, each with the row of that loop.

    Without a lock file, a crash is known only a lease later. By then, the next process may have
    been filled and have crashed too. So whoever joins beside a crashing executor is taken for its
    successor, until that executor's next heartbeat shows that they are neighbours.
    """
    rows, successions = soft.exclusions.active(Fault.CRASHES), soft.successions
    if not rows:
        return {}
    latest = {name: successions.latest(name) for name in namespace.executors}
    processes = {name: rows[last] for name, last in latest.items() if last in rows}
    unheard: dict[Place, str] = {}
    for name in sorted(
        rows.keys() & processes.keys(), key=lambda name: (soft.heard_at(name), name)
    ):
        unheard.setdefault(Place.of(namespace, namespace.executors[name]), name)
    for place, name in unheard.items():
        for newcomer in successions.joined_since(place, soft.heard_at(name)):
            processes.setdefault(newcomer, rows[name])
    return processes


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
            _record_manual_probe(namespace, name, row, now)
            probes = [key for key, epoch in namespace.owned(name).items() if row.is_probe(epoch)]
            works = any(passes_probe(soft, namespace.shards[key], row.job) for key in probes)
            row.observe_probe(now, works=works)
            is_proven = row.is_proven(soft.heard_at(name))
            is_overdue = now >= row.until + PROBE_WINDOW_PROOFS * row.proof_s
            is_starting = bool(probes) and not row.is_probe(soft.unstarted.running_epoch(name))
            if is_proven or (is_overdue and not is_starting):
                soft.exclusions.release(fault, name, now)
            if is_proven and fault is Fault.FAILURES:
                row.forget_incidents()


def _record_manual_probe(
    namespace: NamespaceState, executor: str, row: Exclusion, now: float
) -> None:
    """After a crash, a shard that an operator has moved to the executor is its probe."""
    owned = namespace.owned(executor)
    if row.epoch is not None or not owned:
        return
    newest = namespace.shards[max(owned, key=owned.__getitem__)]
    if newest.cause is Cause.OPERATOR:
        row.begin_probe(newest.epoch - 1, now)


def passes_probe(soft: SoftState, shard: Shard, job: str | None) -> bool:
    """Whether the shard works, including the job for which its owner was backed off."""
    if job is not None and soft.job_failures.failure(shard.executor or "", job, shard.key):
        return False
    return is_working(soft, shard)


def on_crash_trial(soft: SoftState, now: float) -> list[str]:
    """The shards that were parked for crashes, and just retried. One crash parks them again."""
    return soft.parks.retried_after_crashes(since=now - MEMORY_S)
