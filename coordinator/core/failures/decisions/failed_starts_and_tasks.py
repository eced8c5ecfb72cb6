"""Judges failed starts and failing tasks, and acts on the verdict.

An owner that is told to give a shard up stops it, and acknowledges it as failed. From there, a
failing task is treated like a failed start. Scheduled jobs are never given up: see `failed_jobs`.

If no peer runs enough to compare with, up to eight failing shards, and at most half of them, move
as tests. An outage or an election discards the failures so far as evidence against a shard, or the
last shards to recover would be blamed. A failing shard keeps its smoothed load, so that an outage
does not look like an imbalance.

If each attempt takes a while to fail, as with a timeout, that time is added to the delays. The
executor's other tasks count as working only after 1.5 times the length of such an attempt.
"""

from collections.abc import Iterable, Iterator
from heapq import nlargest
from itertools import accumulate, takewhile
from math import ceil
from typing import Final

from coordinator.core.failures.decisions.crash_loops import review_crash_loops
from coordinator.core.failures.decisions.executor_evidence import (
    FleetEvidence,
    collect_evidence,
    evidence_of_starts,
)
from coordinator.core.failures.decisions.failed_jobs import judge_jobs
from coordinator.core.failures.decisions.retries_elsewhere import (
    blame_executor,
    follow_failed_shards,
    record_aborted_warmups,
    record_failures,
)
from coordinator.core.failures.health.exclusions import INCIDENTS_MIN, Fault
from coordinator.core.failures.health.retries import PROOF_S, TRIED_MAX, Standing
from coordinator.core.failures.health.verdict import Evidence, Signal, Verdict, judge
from coordinator.core.failures.trackers.tasks import FailureSeries, StopOrder, can_give_up
from coordinator.core.placement.backoffs import eligible_pools, end_backoffs
from coordinator.core.planner import Incremental
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

DECISION_INTERVAL_S: Final = 0.5

REVIEWED_MAX: Final = 5_000
"""Failing shards that one step reads for the verdicts, in up to 20 ms."""

REST_RATIO: Final = 4.0
REST_MAX_S: Final = 5.0
"""After a review of several steps, the next one waits this many times as long, up to the limit."""

SLOW_ATTEMPT_S: Final = 60.0
"""If an attempt takes this long to fail, one shard is enough to back off a blamed executor. Filling
it again would otherwise cost many shards several such attempts."""


def judge_failures(namespace: NamespaceState, soft: SoftState, now: float) -> bool:
    """Record new failures, and renew the verdicts if that is due.

    Returns False while this needs more steps. No shard may be retried meanwhile: its failure would
    go unrecorded, and it could return to the executor on which it has just failed.
    """
    record_aborted_warmups(namespace, soft, now)
    verdicts = soft.verdicts
    if verdicts.review is None:
        if not record_failures(namespace, soft, now):
            return False
        if now < max(verdicts.next_at, verdicts.rest_until):
            return True
        verdicts.next_at, verdicts.review_began_at = now + DECISION_INTERVAL_S, now
        verdicts.review = _review(namespace, soft, now)
    if any(done >= REVIEWED_MAX for done in accumulate(verdicts.review)):
        return False
    verdicts.review = None
    verdicts.rest_until = now + min(REST_RATIO * (now - verdicts.review_began_at), REST_MAX_S)
    return record_failures(namespace, soft, now)


def _review(namespace: NamespaceState, soft: SoftState, now: float) -> Incremental[None]:
    """Renew the verdicts, and act on them. The verdicts change within one slice."""
    yield from follow_failed_shards(namespace, soft, now)
    starts = yield from evidence_of_starts(namespace, soft)
    verdicts = soft.verdicts
    verdicts.outages -= {Signal.START, Signal.TASK}
    verdicts.suspects.clear()
    judge_jobs(namespace, soft, now)
    end_backoffs(namespace, soft, now)
    review_crash_loops(namespace, soft, now)
    soft.parks.forget_old(now)
    soft.tasks.drop_completed_orders(namespace)
    judged = {
        signal: _judge(soft, signal, evidence, eligible_pools(namespace, soft, now))
        for signal, evidence in collect_evidence(namespace, soft, starts, now).items()
    }
    if verdicts.outages - {Signal.START} or not can_give_up(namespace):
        verdicts.last_outage_at = now
    # A failed start has left its executor already. A failing task leaves only when it is told to.
    if (tasks := judged.get(Signal.TASK)) is None:
        return
    blamed = tasks.blamed | judged[Signal.INTERRUPTION].blamed
    owners = sorted(blamed if tasks.is_outage else soft.tasks.executors)
    for executor in takewhile(lambda _: can_give_up(namespace), owners):
        if executor in blamed:
            _give_up_on_executor(namespace, soft, executor, now)
        else:
            _give_up_broken_shards(namespace, soft, executor)
        yield len(soft.tasks.of_executor(executor))
    if tasks.is_outage and can_give_up(namespace):
        _test_elsewhere(namespace, soft, tasks.suspects)


def _judge(
    soft: SoftState, signal: Signal, evidence: FleetEvidence, pools: dict[str, str]
) -> Verdict:
    """Judge one signal, and record its suspects and any outage."""
    seen, excluded = evidence.by_executor, soft.exclusions.active(Fault.FAILURES)
    verdict = judge(seen, pools, excluded, evidence.failing_anywhere)
    with_incidents = {name for name in seen if seen[name].failing >= INCIDENTS_MIN}
    if signal is Signal.INTERRUPTION:  # those tasks may have worked, so a suspicion is not enough
        return Verdict(set(), verdict.blamed & with_incidents.union(excluded), is_outage=False)
    if verdict.is_outage:
        soft.verdicts.outages.add(signal)
    if verdict.is_outage and signal is Signal.TASK:  # failed starts try every executor anyway
        verdict = verdict._replace(suspects=judge(_without_small_samples(seen), pools).suspects)
    soft.verdicts.suspects |= verdict.suspects & with_incidents
    return verdict


def _without_small_samples(evidence: dict[str, Evidence]) -> dict[str, Evidence]:
    """Treat an executor as untested if the few shards that fail on it may all be broken ones."""
    most = max((seen.failing for seen in evidence.values()), default=0)
    enough = min(TRIED_MAX, most / 2)
    return {
        name: Evidence() if seen.fails and seen.failing + seen.unproven < enough else seen
        for name, seen in evidence.items()
    }


def _undecided(
    namespace: NamespaceState, soft: SoftState, owners: Iterable[str]
) -> Iterator[tuple[str, str, FailureSeries]]:
    """Yield the owner, key and series of each task that fails repeatedly and is not given up."""
    for executor in sorted(owners):
        owned = namespace.owned(executor)  # its last report may list shards that have left
        for key, series in soft.tasks.of_executor(executor).items():
            if series.signal and key in owned and key not in soft.tasks.stop_orders:
                yield executor, key, series


def _failed_everywhere(soft: SoftState, key: str) -> bool:
    return key in soft.failures and soft.failures[key].failed_everywhere


def _give_up_on_executor(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float
) -> None:
    for _, key, series in _undecided(namespace, soft, [executor]):
        blame_executor(soft, executor, key, PROOF_S + series.attempt_s, now)
        is_slow_and_new = series.attempt_s >= SLOW_ATTEMPT_S and key not in soft.failures
        if is_slow_and_new and not soft.exclusions.backoffs(executor):
            soft.exclusions.exclude(Fault.FAILURES, executor, now)
        # A broken shard makes each executor look broken on which it runs alone.
        is_broken = series.signal is Signal.TASK and _failed_everywhere(soft, key)
        soft.tasks.stop_orders[key] = StopOrder(series, blames_shard=is_broken)


def _give_up_broken_shards(namespace: NamespaceState, soft: SoftState, executor: str) -> None:
    for _, key, series in _undecided(namespace, soft, [executor]):
        is_never_parked = series.may_have_worked or namespace.info.policy.poison_threshold is None
        if is_never_parked and _failed_everywhere(soft, key):
            continue  # another move would only reset its restart delay
        if series.keeps_failing(since=soft.verdicts.last_outage_at):
            soft.tasks.stop_orders[key] = StopOrder(series, blames_shard=True)


def _test_elsewhere(namespace: NamespaceState, soft: SoftState, suspects: set[str]) -> None:
    """Give up a few of the suspects' failing shards, because too few run on their peers."""
    tasks = soft.tasks
    tasks.tests = {
        key
        for key in tasks.tests
        if key in tasks.stop_orders or soft.failures.standing(key) is Standing.UNDECIDED
    }
    untested = {}
    just_failed: set[str] = set()
    for executor, key, series in _undecided(namespace, soft, suspects):
        # After an outage, an older failure would seem to be cured by the move.
        if soft.heard_at(executor) - series.last_at <= PROOF_S / 2:
            just_failed.add(key)
        if key in tasks.tests and key in just_failed and series.keeps_failing():
            tasks.stop_orders[key] = StopOrder(series)
        elif series.signal is Signal.TASK and soft.failures.standing(key) is Standing.WORKS:
            untested[key] = series
    # Half of them stay for comparison. Those that worked most recently make the best tests.
    count = min(TRIED_MAX, ceil((len(untested) + len(tasks.tests)) / 2)) - len(tasks.tests)
    for key in nlargest(count, untested, key=lambda key: untested[key].first_at):
        series = untested[key]
        have_peers_reported = series.last_at - series.first_at >= PROOF_S / 3
        if have_peers_reported and key in just_failed:
            tasks.stop_orders[key] = StopOrder(series)
            tasks.tests.add(key)
