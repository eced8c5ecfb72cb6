"""Parks shards that crash executors or fail everywhere.

A shard is parked only while it is unassigned after a failure. A running shard is never parked.

A shard is parked for crashes only if all of these hold:

- It has reached the threshold, and no other shard has as many crashes.
- It was involved in at least half of all recorded crashes.
- Two executors crashed more often with it than without it, which rules out one bad host.
- One of the executors is not backed off, or no other may run it. That rules out two bad hosts.
- At most 0.1 healthy shards are expected to match it by chance, or 0.001 if it ran for a while
  between crashes. For k crashes after reassignment, that is `shards * C(crashes, k) / executors^k`.
- The limit on parks for crashes is not reached.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final
from zlib import crc32

from coordinator.core.commands import Command, ForgetStrikes, ParkPoison, UnparkShard
from coordinator.core.failures.decisions.crash_loops import (
    dies_within_seconds,
    excuse_for_parks,
    is_backed_off_for_crashes,
)
from coordinator.core.failures.decisions.failed_starts_and_tasks import DECISION_INTERVAL_S
from coordinator.core.failures.health.parks import is_parked_for_crashes
from coordinator.core.failures.health.retries import MEMORY_S, FailedShard, Standing
from coordinator.core.failures.trackers.crashes import SCAN_MAX, CrashTracker
from coordinator.core.messages import COORDINATOR
from coordinator.core.model.shard import Cause, Shard, poison_note
from coordinator.core.placement.backoffs import on_crash_trial
from coordinator.core.placement.last_resort import find_last_resort
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import (
    PoisonContext,
    failed_starts_of,
    is_poison,
)
from coordinator.core.state.strike_index import crashed_executors, crashes_of
from coordinator.core.tracking.soft_state import SoftState

PARKS_MAX: Final = 200
"""Shards that one step parks or retries. Each takes a command of its own."""

TRIAL_LEASES: Final = 1.5
"""How long a lone executor must survive half of the suspects before it gets the rest. A crash is
detected within one lease."""


def plan_poison(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Retry parked shards, clear outdated strikes, or park a poison shard."""
    excuse_for_parks(namespace, soft)
    if not namespace.strikes:
        return []
    name = namespace.info.name
    retries: list[Command] = [
        UnparkShard(namespace=name, key=key, reason="automatic retry", by=COORDINATOR, at_ms=at_ms)
        for key in _take_due_retries(namespace, soft, now)
    ]
    if retries:
        return retries
    keys, reason = _to_forget(namespace, soft.crashes, now, at_ms)
    if keys:
        return [ForgetStrikes(namespace=name, keys=tuple(keys), reason=reason, at_ms=at_ms)]
    return [
        ParkPoison(
            namespace=name,
            key=shard.key,
            strikes=len(shard.strikes),
            note=_park_note(soft, shard),
            at_ms=at_ms,
        )
        for shard in _to_park(namespace, soft, now)
    ]


def fleet_id(namespace: NamespaceState) -> int:
    """A number that changes when an executor joins, restarts or has left."""
    records = namespace.executors.values()
    return sum(crc32(f"{record.id} {record.incarnation}".encode()) for record in records)


def schedule_retry(soft: SoftState, shard: Shard, fleet: int, parked_at: float) -> None:
    """Begin the wait of an automatic park. `fleet` is the current `fleet_id`."""
    # A new leader knows neither since when the shard fails, nor how long an attempt takes.
    known = FailedShard(soft.began_at, parked_at, proof_s=MEMORY_S)
    if not is_parked_for_crashes(shard):
        known = soft.failures.setdefault(shard.key, known)
        known.standing, known.retry_at = Standing.PARKED, parked_at
    soft.parks.begin(shard, fleet, known.since, parked_at)


def _take_due_retries(namespace: NamespaceState, soft: SoftState, now: float) -> list[str]:
    """Schedule new parks, and return the keys to unpark now. An operator's park never ends."""
    parks = soft.parks
    if now < parks.next_review_at or not namespace.strikes.auto_parked:
        return []
    parks.next_review_at, fleet = now + DECISION_INTERVAL_S, fleet_id(namespace)
    parks.follow_fleet(fleet, now)
    due: list[str] = []
    for shard in namespace.shards.get_all(namespace.strikes.auto_parked):
        if shard.key not in parks or parks[shard.key].epoch != shard.epoch:
            schedule_retry(soft, shard, fleet, now)
        elif len(due) < PARKS_MAX and parks.take_if_due(shard.key, now):
            due.append(shard.key)
    return due


def _park_note(soft: SoftState, shard: Shard) -> str:
    """The note is replicated, so it keeps the error beyond this leader's term."""
    note, error = poison_note(shard.strikes), soft.errors.get(shard.key)
    if error is None or shard.cause is not Cause.FAILED:
        return note
    return f"{note}; last error: {error.text}"


def _to_forget(
    namespace: NamespaceState, tracker: CrashTracker, now: float, at_ms: int
) -> tuple[list[str], str]:
    """The shards whose strikes are no longer evidence, and the reason."""
    if now < tracker.storm_until:
        # A crash storm has a common cause, which also discredits earlier strikes.
        shards = (namespace.shards[key] for key in namespace.strikes)
        keys = (shard.key for shard in shards if shard.fate is None)
        return [*islice(keys, SCAN_MAX)], "storm"
    if tracker.is_trial_over(now) and any(not s.pin for s in _waiting_suspects(namespace)):
        # Clear the suspects that ran through the trial.
        proven = (s.key for s in _suspects(namespace) if s.executor is not None and s.fate is None)
        return [*islice(proven, SCAN_MAX)], "outlived a trial"
    if now >= tracker.next_scan_at:
        return tracker.scan_expired(namespace, now, at_ms), "ran well"
    return [], ""


def _suspects(namespace: NamespaceState) -> Iterator[Shard]:
    """The shards with the highest crash count of any unassigned shard, if it is above one."""
    keys = namespace.strikes.with_crashes(namespace.strikes.most_waiting)
    return (namespace.shards[key] for key in keys)


def _waiting_suspects(namespace: NamespaceState) -> Iterator[Shard]:
    return (shard for shard in _suspects(namespace) if shard.key in namespace.placeable)


def _to_park(namespace: NamespaceState, soft: SoftState, now: float) -> list[Shard]:
    """The shards to park now."""
    threshold = namespace.info.policy.poison_threshold
    if not namespace.strikes.waiting or threshold is None:
        return []
    retried = (key for key in on_crash_trial(soft, now) if key in namespace.placeable)
    if relapsed := [shard for shard in namespace.shards.get_all(retried) if crashes_of(shard)]:
        return relapsed
    crash_count = namespace.strikes.most_waiting
    if crash_count >= threshold and namespace.strikes.at_least(crash_count) == 1:  # no tie
        context = _poison_context(namespace, soft, threshold)
        poison = [s for s in _waiting_suspects(namespace) if is_poison(s, context)]
        if poison and not _awaits_other_executor(namespace, soft, poison[0], now):
            return poison
    blamed = map(namespace.shards.__getitem__, soft.failures.blamed_among(namespace.strikes.failed))
    return [*islice((s for s in blamed if _fails_everywhere(soft, s, threshold)), PARKS_MAX)]


def _awaits_other_executor(
    namespace: NamespaceState, soft: SoftState, shard: Shard, now: float
) -> bool:
    """Whether only backed-off executors have crashed with the shard, and it can run on another.

    Two bad hosts pass a shard back and forth until their backoffs begin.
    """
    if not all(is_backed_off_for_crashes(soft, name) for name in crashed_executors(shard)):
        return False
    resort = find_last_resort(namespace, soft, now)
    return resort is None or not resort.is_needed_for(shard.key)


def _fails_everywhere(soft: SoftState, shard: Shard, threshold: int) -> bool:
    known = soft.failures[shard.key]
    if known.standing is Standing.PARKED:
        return True
    # Strikes would also count a task's failures from before its last work.
    count = known.futile_runs if known.starts is None else failed_starts_of(shard)
    return count >= threshold and not soft.verdicts.outages


def _poison_context(namespace: NamespaceState, soft: SoftState, threshold: int) -> PoisonContext:
    parked = namespace.shards.get_all(namespace.strikes.auto_parked)
    return PoisonContext(
        threshold=threshold,
        shards=len(namespace.shards) - namespace.strikes.parked,
        parked=sum(map(is_parked_for_crashes, parked)),
        executors=soft.successions.fleet_size(namespace),
        crashes=namespace.strikes.crashes_by_executor(),
        series=_series_to_compare(namespace, soft),
        prompt_s=TRIAL_LEASES * namespace.info.lease_bound_s,
    )


def _series_to_compare(namespace: NamespaceState, soft: SoftState) -> dict[str, str]:
    """Map each crashed executor to its series.

    If the only series dies within seconds, treat each process as an executor of its own, so that a
    poison shard can still be parked. Its shards get almost no work done, so a wrong park costs
    little. A right one saves the others.
    """
    series, successions = _known_series(namespace, soft), soft.successions
    if len({*series.values(), *map(successions.series, namespace.executors)}) > 1:
        return series
    rows = map(successions.crash_row, series)
    if any(row is not None and dies_within_seconds(namespace, row) for row in rows):
        return {name: name for name in series}
    return series


def _known_series(namespace: NamespaceState, soft: SoftState) -> dict[str, str]:
    """The series of each executor in the strikes that is registered, or was seen to crash."""
    successions = soft.successions
    return {
        name: successions.series(name)
        for name in namespace.strikes.crashes_by_executor()
        if name in namespace.executors or successions.has_crashed(name)
    }


def count_suspected(namespace: NamespaceState) -> int:
    """How many shards have reached the poison threshold but are not parked."""
    threshold = namespace.info.policy.poison_threshold
    return 0 if threshold is None else namespace.strikes.suspected(threshold)
