"""Follows each shard whose start has failed or whose task was given up, until it works again.

One failure does not show whether the shard, its executor or a shared dependency is broken. The
shard is therefore tried on other executors, and its `Standing` holds what that has shown so far:

| Standing  | The shard                            | If it then works                         |
| UNDECIDED | has failed, and others may fail too  | Its earlier owners are blamed, if it was |
| SUSPECT   | has failed where other shards work   |   the move that cured it.                |
| PARKED    | failed everywhere; `poison` sets it  | Shards that broke with it are retried.   |
| WORKS     | works again, and only keeps its bans |                                          |

Starts are ordered by epoch, and not by the time of their report. Every assignment gets a higher
epoch, so "a higher epoch has started" means that a start has worked since.
"""

from itertools import islice
from math import inf
from typing import Final

from coordinator.core.failures.health.exclusions import Exclusion, Fault
from coordinator.core.failures.health.retries import (
    MEMORY_S,
    PROOF_S,
    SLICE_SHARDS,
    FailedShard,
    FailedStarts,
    Standing,
    StartOutage,
)
from coordinator.core.model.eligibility import Eligible
from coordinator.core.model.shard import Shard
from coordinator.core.placement.backoffs import eligible_pools, is_working, open_names
from coordinator.core.planner import Incremental
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import failed_starts_of
from coordinator.core.state.room import current_room
from coordinator.core.tracking.soft_state import SoftState

PROBE_PROOF_MAX_S: Final = 900.0
"""The longest time for which a probe must work. A task may have waited a day for work."""


def record_aborted_warmups(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Count a failed warm-up against its target, because the shard still works on its owner."""
    soft.starts.expire(now)
    for key, target in soft.starts.take_aborted_warmups().items():
        if target in eligible_pools(namespace, soft, now):
            known = soft.failures.setdefault(key, FailedShard(now, now, Standing.WORKS))
            known.last_at, known.executors[target] = now, 0
            blame_executor(soft, target, key, PROOF_S, now)


def record_failures(namespace: NamespaceState, soft: SoftState, now: float) -> bool:
    """Record new failures, and whether each counts against its shard. False if more may be left."""
    failed = soft.failures
    keys = (
        key
        for key, epoch in namespace.strikes.failed.items()
        if (recorded := failed.get(key)) is None or recorded.last_epoch != epoch
    )
    new = [*islice(keys, SLICE_SHARDS)]
    if not new:
        return True
    available, room = open_names(namespace, soft, now), current_room(namespace)
    eligible = Eligible(room, available, soft.key_lists.bans())
    for shard in namespace.shards.get_all(new):
        executor = shard.previous or ""
        choices = eligible.for_shard(shard.key)
        if shard.pin is not None and eligible.allows(shard.key, shard.pin):
            choices = iter([shard.pin])
        known = failed.record_failure(shard, choices, now)
        _update_standing(soft, shard, was_owner_open=executor in available)
        _record_regression(namespace, soft, shard)
        if known.starts and _is_being_probed(soft, executor):
            # Blame it at once, because its backoff could end before the shard works elsewhere.
            blame_executor(soft, executor, shard.key, PROOF_S, now)
    if not soft.verdicts.outages:
        soft.verdicts.next_at = now  # before balancing moves any more shards
    return len(new) < SLICE_SHARDS


def _is_being_probed(soft: SoftState, executor: str) -> bool:
    row = soft.exclusions.rows[Fault.FAILURES].get(executor)
    return row is not None and row.is_active and row.tested_at is not None


def _update_standing(soft: SoftState, shard: Shard, *, was_owner_open: bool) -> None:
    known, order = soft.failures[shard.key], soft.tasks.order_for(shard)
    may_have_worked = order is not None and order.series.may_have_worked
    if known.standing is Standing.PARKED and not may_have_worked:
        return  # its retry has failed, so it is parked again
    if order is None:
        starts = _record_failed_start(known, shard.epoch, soft.failures.started_epoch)
        others_work = known.failed_everywhere and starts.success_epoch < shard.epoch
        if not others_work:
            _record_start_outage(soft, shard.previous or "", shard.epoch, known.last_at)
    else:
        known.starts = None
        known.futile_runs = 0 if may_have_worked else known.futile_runs + 1
        known.proof_s = PROOF_S + order.series.attempt_s
        others_work = order.blames_shard
    known.standing = Standing.SUSPECT if others_work and was_owner_open else Standing.UNDECIDED


def _record_failed_start(known: FailedShard, epoch: int, started_epoch: int) -> FailedStarts:
    """Note the first start of another shard that has worked since this one began to fail.

    A shard is suspected only if it has failed both before and after such a start. A success before
    its failures fits an outage that has begun since, and one after them an outage that has ended.
    """
    starts = known.starts = known.starts or FailedStarts(epoch)
    # An executor that does not report `starting` makes this very attempt look like a success.
    is_other_shard = started_epoch != epoch
    if is_other_shard and started_epoch > starts.first_epoch:
        starts.success_epoch = min(starts.success_epoch, started_epoch)
    return starts


def _record_start_outage(soft: SoftState, executor: str, epoch: int, now: float) -> None:
    outages = soft.failures.start_outages
    if outage := outages.get(executor):
        outage.observe(soft.unstarted.started_epoch(executor))
    if outage is None or outage.success_epoch < epoch:
        outages[executor] = StartOutage(epoch, epoch, now)
    else:
        outage.last_epoch, outage.last_at = max(outage.last_epoch, epoch), now


def _record_regression(namespace: NamespaceState, soft: SoftState, shard: Shard) -> None:
    """Count the shard against the readiness of the executor on which it began to fail."""
    failed = soft.failures
    first = failed[shard.key].first_executor
    # A new leader does not know where a shard with earlier failures began to fail.
    is_inherited = (
        failed_starts_of(shard) > 1 and failed[shard.key].since < soft.began_at + MEMORY_S
    )
    if failed.is_blamed(shard):
        failed.excuse_first_executor(shard.key)
    elif first == shard.previous and first in namespace.executors and not is_inherited:
        keys = failed.first_failed_on.setdefault(first, set())
        keys.add(shard.key)
        if len(keys) > 2 * len(namespace.shards):  # most have ended since
            failed.first_failed_on[first] = set(filter(namespace.shards.__contains__, keys))


def follow_failed_shards(
    namespace: NamespaceState, soft: SoftState, now: float
) -> Incremental[None]:
    """Notice the shards that work again, and drop old failures."""
    for executor, outage in [*soft.failures.start_outages.items()]:
        if now - outage.last_at <= MEMORY_S:
            outage.observe(soft.unstarted.started_epoch(executor))
        else:
            del soft.failures.start_outages[executor]
    repaired_since = []
    for failures in soft.failures.in_slices():
        repaired_since += _follow(namespace, soft, failures, now)
        yield len(failures)
    if repaired_since:
        _retry_parks(soft, min(repaired_since), max(repaired_since), now)


def _follow(
    namespace: NamespaceState, soft: SoftState, failures: list[tuple[str, FailedShard]], now: float
) -> list[float]:
    """Follow some shards. For each parked one that works again, return when it had broken."""
    repaired_since = []
    for key, known in failures:
        if key in namespace.strikes.auto_parked:
            known.last_at = now
            continue
        shard = namespace.shards.get(key)
        if shard is None or shard.fate is not None or now - known.last_at > MEMORY_S:
            soft.failures.excuse_first_executor(key)
            del soft.failures[key]
        elif known.standing is Standing.WORKS:
            continue
        elif _has_recovered(soft, shard, known, now):
            if known.failed_everywhere or shard.executor == known.first_executor:
                soft.failures.excuse_first_executor(key)  # it was not a move that cured it
            if known.standing is Standing.PARKED:
                repaired_since.append(known.since)
            elif _was_cured_by_move(soft, shard, known):
                _blame_earlier_owners(soft, key, now)
            soft.failures[key] = FailedShard(now, now, Standing.WORKS, known.executors)
    return repaired_since


def _has_recovered(soft: SoftState, shard: Shard, known: FailedShard, now: float) -> bool:
    """Follow the shard's new run. Return whether it has done work, or lasted without a failure."""
    series = soft.tasks.of_shard(shard)
    if series is not None and series.has_worked:
        return True
    if is_working(soft, shard):
        known.works_since, known.last_at = min(known.works_since, now), now
        return soft.heard_at(shard.executor or "") - known.works_since >= known.proof_s
    if series is not None:
        known.works_since, known.last_at = inf, now
    return False


def _was_cured_by_move(soft: SoftState, shard: Shard, known: FailedShard) -> bool:
    """A shard that has also failed on its present owner was cured by something else.

    So was one whose present owner could not start other shards when this one failed. A shared
    dependency has then returned between two attempts, and the earlier owner is just as healthy.
    """
    has_failed_here = soft.tasks.of_shard(shard) is not None
    outage = soft.failures.start_outages.get(shard.executor or "")
    was_outage = (
        known.starts is not None
        and outage is not None
        and outage.first_epoch < shard.epoch
        and outage.success_epoch > known.last_epoch
    )
    return not (known.failed_everywhere or has_failed_here or was_outage)


def _retry_parks(soft: SoftState, earliest: float, latest: float, now: float) -> None:
    """Retry the shards that broke together with repaired ones. They may share a database."""
    for key, park in soft.parks.awaiting_repair().items():
        known = soft.failures.get(key)
        if known is not None and earliest - MEMORY_S <= known.since <= latest + MEMORY_S:
            park.until = min(park.until, now)


def _blame_earlier_owners(soft: SoftState, key: str, now: float) -> None:
    """Count a shard that a move has cured against the executors on which it failed."""
    known = soft.failures[key]
    for executor, epoch in known.executors.items():
        starts_again = known.starts and soft.unstarted.started_epoch(executor) > epoch
        row = soft.exclusions.rows[Fault.FAILURES].get(executor)
        is_counted = row is not None and row.is_active and not row.is_probe(epoch)
        has_restarted = soft.exclusions.has_restarted_in_backoff(executor, known.since)
        if not (starts_again or is_counted or has_restarted):
            blame_executor(soft, executor, key, known.proof_s, now)


def blame_executor(
    soft: SoftState, executor: str, key: str, proof_s: float, now: float
) -> Exclusion:
    """Count a shard's failure against an executor.

    A shard with no other executor left to try does not extend a backoff. It may be broken itself,
    and its retries would then void every probe, and keep a repaired executor backed off.
    """
    row, known = soft.exclusions.rows[Fault.FAILURES].get(executor), soft.failures.get(key)
    is_retry = known is not None and known.failed_everywhere
    if row is None or not (row.is_active and is_retry):
        epoch = soft.unstarted.running_epoch(executor)
        row = soft.exclusions.record_incident(Fault.FAILURES, executor, key, epoch, now)
    row.proof_s = min(max(row.proof_s, proof_s), PROBE_PROOF_MAX_S)
    return row
