"""Judges failed starts and failing tasks, and acts on the verdict.

An owner that is told to give a shard up stops it, and acknowledges it as failed. From there, a
failing task is treated like a failed start.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from heapq import nlargest
from math import ceil, inf
from typing import Final

from coordinator.core.controller.health import eligible_pools, end_backoffs, is_working, open_names
from coordinator.core.health.exclusions import INCIDENTS_MIN, Fault
from coordinator.core.health.retries import MEMORY_S, PROOF_S, TRIED_MAX, FailedShard, Standing
from coordinator.core.health.verdict import Evidence, Signal, Verdict, judge
from coordinator.core.model.eligibility import eligible_among
from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room
from coordinator.core.tracking.failures.tasks import FailureSeries, StopOrder
from coordinator.core.tracking.soft_state import SoftState

DECISION_INTERVAL_S: Final = 0.5


def judge_failures(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Record new failures, and renew the verdicts if that is due."""
    _record_aborted_warmups(namespace, soft, now)
    _record_failures(namespace, soft, now)
    if now < soft.verdicts.next_at:
        return
    soft.verdicts.next_at = now + DECISION_INTERVAL_S
    soft.verdicts.outages -= {Signal.START, Signal.TASK}
    soft.verdicts.suspects.clear()
    _follow_failed_shards(namespace, soft, now)
    end_backoffs(namespace, soft, now)
    if soft.failures:
        _judge_starts(namespace, soft, now)
    if soft.tasks.executors or soft.tasks.stop_orders:
        _judge_tasks(namespace, soft, now)


def _record_aborted_warmups(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """The shard still works on its owner, so a failed warm-up counts against the target."""
    soft.starts.expire(now)
    for key, target in soft.starts.take_aborted_warmups().items():
        if target in eligible_pools(namespace, soft, now):
            known = soft.failures.setdefault(key, FailedShard(now, now, Standing.WORKS))
            known.last_at, known.executors[target] = now, 0
            _blame_executor(soft, target, key, PROOF_S, now)


def _record_failures(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    failed = soft.failures
    shards = (namespace.shards[key] for key in namespace.strikes.failed)
    new = [s for s in shards if s.key not in failed or failed[s.key].last_epoch != s.epoch]
    if not new:
        return
    available, room = open_names(namespace, soft, now), current_room(namespace)
    for shard in new:
        listing = available.difference(soft.key_lists.bans().get(shard.key, ()))
        known = failed.record_failure(shard, eligible_among(room, shard.key, listing), now)
        if known.standing is not Standing.PARKED:
            is_suspect = _failed_while_others_work(soft, shard) and shard.previous in available
            known.standing = Standing.SUSPECT if is_suspect else Standing.UNEXPLAINED
    if not soft.verdicts.outages:
        soft.verdicts.next_at = now  # before balancing moves any more shards


def _failed_while_others_work(soft: SoftState, shard: Shard) -> bool:
    """Note how the shard failed. A start must have failed both before and after another worked."""
    known, order = soft.failures[shard.key], soft.tasks.stop_orders.get(shard.key)
    if order is not None and order.series.epoch == shard.epoch:
        known.first_epoch, known.success_epoch = 0, inf
        known.proof_s = PROOF_S + order.series.attempt_s
        return order.blames_shard
    known.first_epoch = known.first_epoch or shard.epoch
    # An executor that does not report `starting` makes this very attempt look like a success.
    if known.first_epoch < soft.failures.started_epoch != shard.epoch:
        known.success_epoch = min(known.success_epoch, soft.failures.started_epoch)
    return known.failed_everywhere and known.success_epoch < shard.epoch


def _follow_failed_shards(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Notice the shards that work again, and drop old failures."""
    repaired_since = []
    for key, known in list(soft.failures.items()):
        if key in namespace.strikes.auto_parked:
            known.last_at = now
            continue
        shard = namespace.shards.get(key)
        if shard is None or shard.fate is not None or now - known.last_at > MEMORY_S:
            del soft.failures[key]
        elif known.standing is Standing.WORKS:
            continue
        elif is_working(soft, shard):
            known.works_since, known.last_at = min(known.works_since, now), now
            if soft.heard_at(shard.executor or "") - known.works_since < known.proof_s:
                continue
            if known.standing is Standing.PARKED:
                repaired_since.append(known.since)
            elif not known.failed_everywhere and soft.tasks.of_shard(shard) is None:
                _blame_earlier_owners(soft, key, now)
            soft.failures[key] = FailedShard(now, now, Standing.WORKS, known.executors)
        elif soft.tasks.of_shard(shard) is not None:
            known.works_since, known.last_at = inf, now
    if repaired_since:
        _retry_parks(soft, min(repaired_since), max(repaired_since), now)


def _retry_parks(soft: SoftState, earliest: float, latest: float, now: float) -> None:
    """Retry the shards that broke together with repaired ones. They may share a database."""
    for key, row in soft.exclusions.active(Fault.SHARD_FAILS).items():
        if row.tested_at is not None or key not in soft.failures:
            continue
        if earliest - MEMORY_S <= soft.failures[key].since <= latest + MEMORY_S:
            row.until = min(row.until, now)


def _blame_earlier_owners(soft: SoftState, key: str, now: float) -> None:
    """Count a shard that a move has cured against the executors on which it failed."""
    known = soft.failures[key]
    for executor, epoch in known.executors.items():
        starts_again = known.first_epoch and soft.unstarted.started_epoch(executor) > epoch
        row = soft.exclusions.rows[Fault.FAILURES].get(executor)
        is_counted = row is not None and row.is_active and row.epoch >= epoch
        if not (starts_again or is_counted):
            _blame_executor(soft, executor, key, known.proof_s, now)


def _blame_executor(soft: SoftState, executor: str, key: str, proof_s: float, now: float) -> None:
    epoch = soft.unstarted.started_epoch(executor)
    row = soft.exclusions.record_incident(Fault.FAILURES, executor, key, epoch, now)
    row.proof_s = max(row.proof_s, proof_s)


def _judge_starts(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    failing: Counter[str] = Counter()
    failing_anywhere = 0
    for known in soft.failures.values():
        if not known.first_epoch or known.standing is Standing.PARKED:
            continue
        if known.failed_everywhere:
            failing_anywhere += known.works_since == inf
            continue
        for executor, epoch in known.executors.items():
            failing[executor] += epoch > soft.unstarted.started_epoch(executor)
    # Shards that started before the failures do not show that starts still work.
    starts_work = not soft.failures.unexplained()
    evidence = {}
    for name in namespace.executors:
        working = len(namespace.owned(name)) if starts_work and not failing[name] else 0
        evidence[name] = Evidence(failing[name], working)
    verdict = judge(evidence, eligible_pools(namespace, soft, now), (), failing_anywhere)
    _record_verdict(soft, Signal.START, verdict, evidence)


def _record_verdict(
    soft: SoftState, signal: Signal, verdict: Verdict, evidence: dict[str, Evidence]
) -> None:
    soft.verdicts.suspects |= {
        name for name in verdict.suspects if evidence[name].failing >= INCIDENTS_MIN
    }
    if verdict.is_outage:
        soft.verdicts.outages.add(signal)


def _judge_tasks(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    tasks = soft.tasks
    for key, order in list(tasks.stop_orders.items()):
        if key not in namespace.shards or namespace.shards[key].epoch != order.series.epoch:
            del tasks.stop_orders[key]
    if namespace.info.window is not None or namespace.info.mass_failure is not None:
        soft.verdicts.last_outage_at = now
        return
    pools, excluded = eligible_pools(namespace, soft, now), soft.exclusions.active(Fault.FAILURES)
    suspect_shards = sum(
        known.standing is Standing.SUSPECT and not known.first_epoch
        for known in soft.failures.values()
    )
    evidence = _task_evidence(namespace, soft, Signal.TASK, now)
    verdict = judge(evidence, pools, excluded, suspect_shards)
    if verdict.is_outage:
        verdict = verdict._replace(suspects=judge(_without_small_samples(evidence), pools).suspects)
    _record_verdict(soft, Signal.TASK, verdict, evidence)
    if soft.verdicts.outages - {Signal.START}:
        soft.verdicts.last_outage_at = now
    interrupted = _task_evidence(namespace, soft, Signal.INTERRUPTION, now)
    blamed = verdict.blamed | {
        name
        for name in judge(interrupted, pools, excluded).blamed
        if interrupted[name].failing >= INCIDENTS_MIN or name in excluded
    }
    for executor, key, series in _undecided(soft, blamed):
        _blame_executor(soft, executor, key, PROOF_S + series.attempt_s, now)
        # A broken shard makes each executor look broken on which it runs alone.
        is_broken = series.signal is Signal.TASK and _failed_everywhere(soft, key)
        tasks.stop_orders[key] = StopOrder(series, blames_shard=is_broken)
    if verdict.is_outage:
        _test_elsewhere(soft, verdict.suspects)
    else:
        _give_up_broken_shards(namespace, soft)


def _task_evidence(
    namespace: NamespaceState, soft: SoftState, signal: Signal, now: float
) -> dict[str, Evidence]:
    """An executor reports a failure at once, so each heartbeat confirms its last report."""
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    return {
        name: by_signal[signal]._replace(worked_at=soft.heard_at(name))
        for name, by_signal in soft.tasks.evidence.items()
        if name not in silent
    }


def _without_small_samples(evidence: dict[str, Evidence]) -> dict[str, Evidence]:
    """Treat an executor as untested if the few shards that fail on it may all be broken ones."""
    most = max((seen.failing for seen in evidence.values()), default=0)
    enough = min(TRIED_MAX, most / 2)
    return {
        name: Evidence() if seen.fails and seen.failing + seen.unproven < enough else seen
        for name, seen in evidence.items()
    }


def _undecided(soft: SoftState, owners: Iterable[str]) -> Iterator[tuple[str, str, FailureSeries]]:
    """Yield the owner, key and series of each task that fails repeatedly and is not given up."""
    for executor in sorted(owners):
        for key, series in soft.tasks.of_executor(executor).items():
            if series.signal and key not in soft.tasks.stop_orders:
                yield executor, key, series


def _failed_everywhere(soft: SoftState, key: str) -> bool:
    return key in soft.failures and soft.failures[key].failed_everywhere


def _give_up_broken_shards(namespace: NamespaceState, soft: SoftState) -> None:
    for _, key, series in _undecided(soft, soft.tasks.executors):
        if namespace.info.policy.poison_threshold is None and _failed_everywhere(soft, key):
            continue  # it will not be parked, and another move would only reset its restart delay
        has_failed = series.signal is Signal.TASK and series.last_at > soft.verdicts.last_outage_at
        is_relapse = has_failed and soft.failures.standing(key) is Standing.PARKED
        if is_relapse or series.keeps_failing(since=soft.verdicts.last_outage_at):
            soft.tasks.stop_orders[key] = StopOrder(series, blames_shard=True)


def _test_elsewhere(soft: SoftState, suspects: set[str]) -> None:
    """Give up a few of the suspects' failing shards, because too few run on their peers."""
    tasks = soft.tasks
    tasks.tests = {
        key
        for key in tasks.tests
        if key in tasks.stop_orders or soft.failures.standing(key) is Standing.UNEXPLAINED
    }
    untested = {}
    for _, key, series in _undecided(soft, suspects):
        if key in tasks.tests and series.keeps_failing():
            tasks.stop_orders[key] = StopOrder(series)
        elif series.signal is Signal.TASK and soft.failures.standing(key) is Standing.WORKS:
            untested[key] = series
    # Half of them stay for comparison. Those that worked most recently make the best tests.
    count = min(TRIED_MAX, ceil((len(untested) + len(tasks.tests)) / 2)) - len(tasks.tests)
    for key in nlargest(count, untested, key=lambda key: untested[key].first_at):
        series = untested[key]
        if series.last_at - series.first_at >= PROOF_S / 3:  # every peer has reported since
            tasks.stop_orders[key] = StopOrder(series)
            tasks.tests.add(key)
