"""Counts crashes against executors, and decides which of those that keep crashing get no shards.

A backoff helps only if the others can run the shards. A worker that works between its crashes loses
a few seconds each time, while overloaded survivors lose work all the time. So it stays in service
if the others have no room, unless it dies within seconds. If most of a pool crashes, the cause is
probably not in the workers, and all stay in service.

The estimate of room varies with the load, and with each move. To keep shards from going back and
forth, a backoff begins only at a crash. An executor that is spared stays so until its next one.

A crash loop can end by itself, and a full pool cannot wait minutes to learn that. So a worker that
died within seconds gets its probe as soon as a process has stayed up. It does not simply return to
service, because it may have stayed up only for want of shards. If it then crashes, its uptime
counts from the probe, and it still dies within seconds.

A poison shard can get healthy executors backed off, so its park ends the record of each that it has
crashed. Only crashes under an executor's own name, and outside a storm, make it not ready.
Otherwise a deploy that kills its workers would wait for their readiness.
"""

from collections.abc import Collection
from itertools import chain
from math import fsum
from typing import Final

from coordinator.core.balancing.trackers.overload import FULL_RATIO
from coordinator.core.failures.health.exclusions import INCIDENTS_MIN, Exclusion, Fault, Spared
from coordinator.core.failures.health.parks import is_parked_for_crashes
from coordinator.core.failures.trackers.crashes import NO_CRASH, REASSIGN_ALL, CrashVerdict
from coordinator.core.model.types import Executor, ExecutorStatus
from coordinator.core.placement.backoffs import (
    crashing_processes,
    eligible_pools,
    failing_names,
    on_crash_trial,
)
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.planner import PlanExecutor, by_pool
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.strike_index import crashed_executors
from coordinator.core.tracking.capacity import recent_utilisation
from coordinator.core.tracking.soft_state import SoftState

USEFUL_LEASES: Final = 1.5
"""A process that runs for less does more harm than good: each crash can stop its shards for one
lease."""


def assess_crash(
    namespace: NamespaceState, soft: SoftState, executor: str, incarnation: str, now: float
) -> CrashVerdict:
    """Record an incarnation's end if it was a crash, and decide what happens to its shards."""
    if not count_against_executor(namespace, soft, executor, incarnation, now):
        return NO_CRASH
    verdict = soft.crashes.record_crash(namespace, executor, incarnation, now)
    if verdict.is_crash and _runs_shard_on_trial(namespace, soft, executor, now):
        return REASSIGN_ALL
    if soft.crashes.needs_review:
        review_crash_loops(namespace, soft, now)
    if not is_backed_off_for_crashes(soft, executor):
        return verdict
    # In a storm, the rest of the pool may be about to follow. One more crash shows that it has not.
    incidents = soft.exclusions.rows[Fault.CRASHES][soft.successions.latest(executor)].incidents
    is_limited_storm = now < soft.crashes.storm_until and len(incidents) > INCIDENTS_MIN
    return REASSIGN_ALL if verdict.is_crash or is_limited_storm else verdict


def is_backed_off_for_crashes(soft: SoftState, executor: str) -> bool:
    """Whether the executor, or the process that has replaced it, gets no shards."""
    row = soft.successions.crash_row(executor)
    return row is not None and row.is_active and row.spared is None


def record_end(
    namespace: NamespaceState, soft: SoftState, executor: str, incarnation: str, now: float
) -> None:
    """If an incarnation's end was a crash, record it without a verdict."""
    if count_against_executor(namespace, soft, executor, incarnation, now):
        soft.crashes.record_crash(namespace, executor, incarnation, now)


def count_against_executor(
    namespace: NamespaceState, soft: SoftState, executor: str, incarnation: str, now: float
) -> bool:
    """Return whether an incarnation's end was a crash. Repeated calls count it once."""
    record = namespace.executors.get(executor)
    if record is None or not _has_crashed(soft, record, incarnation):
        return False
    successions = soft.successions
    heard_at = soft.leases.renewed_at(executor, incarnation, default=now)
    if not successions.record_crash(namespace, record, incarnation, heard_at, now):
        return True
    if not _runs_shard_on_trial(namespace, soft, executor, now):
        _record_incident(soft, executor, incarnation, heard_at, now)
    successions.find_successor(namespace, executor, now)
    return True


def _record_incident(
    soft: SoftState, executor: str, incarnation: str, heard_at: float, now: float
) -> None:
    """Add a crash to the executor's row. A process that had a probe has run since that probe."""
    running_since = soft.successions.joined_at(executor, incarnation)
    earlier = soft.successions.crash_row(executor)
    if earlier is not None and earlier.tested_at is not None:
        running_since = max(running_since, earlier.tested_at)
    # Shards that it inherits prove nothing, so only a probe ends this backoff.
    incident = f"{executor}/{incarnation}"
    row = soft.exclusions.record_incident(Fault.CRASHES, executor, incident, None, now)
    row.uptime_s = heard_at - running_since
    row.spared = None
    soft.crashes.needs_review = True


def _has_crashed(soft: SoftState, record: Executor, incarnation: str) -> bool:
    """An executor that announced its shutdown or was evicted did not crash."""
    if incarnation not in (record.incarnation, record.predecessor):
        return False
    is_present = record.incarnation == incarnation
    if is_present and (record.evicted or record.predecessor is not None):
        return False
    if is_present and record.profile.status is ExecutorStatus.LEAVING:
        return False
    if (record.id, incarnation) in soft.reports.leaving:
        return False
    # It may have been silent already when it inherited from a crashed incarnation.
    heard_at = soft.leases.last_heard(record.id)
    return heard_at is None or not soft.crashes.crashed_since(record.id, incarnation, heard_at)


def _runs_shard_on_trial(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float
) -> bool:
    owned = namespace.owned(executor)
    return any(key in owned for key in on_crash_trial(soft, now))


def excuse_for_parks(namespace: NamespaceState, soft: SoftState) -> None:
    """Forget the crashes of the executors that a newly parked shard has crashed.

    A shard that the leader parks for failed starts may only have been present at those crashes.
    """
    parked = namespace.strikes.parked_after_crashes
    shards = [namespace.shards[key] for key in parked if key not in soft.crashes.parked]
    soft.crashes.parked = {*parked}
    causes = (one for one in shards if not one.is_auto_parked or is_parked_for_crashes(one))
    for name in chain.from_iterable(map(crashed_executors, causes)):
        soft.exclusions.rows[Fault.CRASHES].pop(soft.successions.latest(name), None)


def review_crash_loops(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Spare or probe the crashing executors that their pools cannot do without."""
    soft.crashes.needs_review = False
    soft.successions.forget_old(namespace, now)
    crashing: dict[str, dict[str, Exclusion]] = {}
    for name, row in soft.exclusions.active(Fault.CRASHES).items():
        if (place := soft.successions.place(namespace, name)) is not None:
            crashing.setdefault(place.pool, {})[name] = row
    if not crashing:
        return
    fleet = build_fleet(namespace, soft, now)
    members = by_pool(fleet.executors)
    steady = eligible_pools(namespace, soft, now).keys() - crashing_processes(namespace, soft)
    failing = failing_names(soft)
    for pool, rows in crashing.items():
        executors = members.get(pool, ())
        others = [one for one in executors if one.name in steady]
        working = [one for one in others if one.name not in failing]
        if len(rows) > max(1, len(others)):
            for row in rows.values():
                row.spared = Spared.MOST_CRASH
        elif not _have_room(namespace, soft, fleet, working, executors):
            for name, row in rows.items():
                if not working or not dies_within_seconds(namespace, row):
                    row.spared = Spared.NO_ROOM
                elif _has_stayed_up(namespace, soft, name):
                    row.until = min(row.until, now)  # its probe is due


def dies_within_seconds(namespace: NamespaceState, row: Exclusion) -> bool:
    """Whether the last process of a crash loop ran too briefly to be of use."""
    return row.uptime_s < _useful_uptime_s(namespace)


def _has_stayed_up(namespace: NamespaceState, soft: SoftState, executor: str) -> bool:
    """Whether the present process of a crash loop has run for long enough to be of use."""
    record = namespace.executors.get(executor)
    if record is None:
        return False
    joined_at = soft.successions.joined_at(executor, record.incarnation)
    return soft.heard_at(executor) - joined_at >= _useful_uptime_s(namespace)


def _useful_uptime_s(namespace: NamespaceState) -> float:
    return USEFUL_LEASES * namespace.info.lease_bound_s


def _have_room(
    namespace: NamespaceState,
    soft: SoftState,
    fleet: Fleet,
    others: Collection[PlanExecutor],
    pool: Collection[PlanExecutor],
) -> bool:
    """Whether `others` could run the load of the whole pool, at the cost of their present load.

    Ceilings do not count here. A backed-off executor gets what they leave over: see
    placement/last_resort.py.
    """
    used = fsum(recent_utilisation(namespace, soft, one.name) * one.capacity for one in others)
    carried = fsum(recent.total for one in others if (recent := soft.loads.recent(one.name)))
    total = fsum(fleet.loads[one.name] for one in pool)
    needed = used * total / carried if total > carried > 0.0 else used
    return needed < FULL_RATIO * fsum(one.capacity for one in others)
