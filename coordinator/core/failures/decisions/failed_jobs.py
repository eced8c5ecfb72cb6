"""Moves shards off an executor on which a scheduled job fails, if the executor is at fault.

A failed run concerns one job of one shard, and its owner retries it. Nothing here applies until a
job fails for most of an executor's shards while it works elsewhere. Even that may be a few revoked
tokens on a small executor, so two of the shards move first:

- If the job succeeds on their new owner, the executor is backed off, and its other shards follow.
- If it fails there too, they stay there, and nothing counts against the executor.

These moves are handoffs between runs. Unlike giving a shard up, they cut no run, never leave the
shard waiting for an owner, and cannot lead to a park.

Chance and timing could blame a healthy executor, so a peer counts only with a success after the
median failure began, and only runs that began after that success count against the suspect. A peer
does not count for two minutes after many of its own shards began to fail, as with an unreliable
vendor. Slow failures can fill the slots, so after three failures and no success since, late shards
count as failing.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple

from coordinator.core.commands import Command, StartHandoffs
from coordinator.core.failures.decisions.retries_elsewhere import blame_executor
from coordinator.core.failures.health.exclusions import INCIDENTS_MIN, Fault
from coordinator.core.failures.health.jobs import JobHealth, is_outage
from coordinator.core.failures.health.moved_jobs import MovedJob
from coordinator.core.failures.health.retries import PROOF_S
from coordinator.core.model.shard import Cause, Shard, ShardState
from coordinator.core.model.types import HandoffStart
from coordinator.core.placement.backoffs import backed_off, is_working, open_names
from coordinator.core.placement.executor_choice import choose_executors, first_chunk
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.in_flight import moves_in_flight
from coordinator.core.tracking.soft_state import SoftState

MOVES_INTERVAL_S: Final = 1.0

STEADY_S: Final = 120.0
"""A peer that was unsteady this recently may only be lucky with an unreliable vendor."""

MOVE_AGAIN_S: Final = 5.0
"""The wait after a move was withdrawn, because a run had just begun."""

RECORDS_READ_S: Final = 3.0
"""A new owner reports an inherited failure only once it has read the shard's records."""

ATTEMPT_END_S: Final = 3.0
"""A move waits for a failing attempt that is expected to end within this time."""

PROBE_PERIOD_MAX_S: Final = 300.0
"""The longest wait for a probe's job to be due. An executor is not kept empty for a nightly job."""

MOVES_MAX: Final = 64
"""Handoffs per command. Each has a note with the job's name."""


class _Departure(NamedTuple):
    """Shards that should leave an executor because of one job."""

    source: str
    job: str
    shards: list[Shard]
    is_test: bool


def judge_jobs(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Renew the outages and the suspects, and act on the results of the shards that were moved."""
    tracker = soft.job_failures
    for key, moved in list(tracker.moved.items()):
        shard = namespace.shards.get(key)
        if shard is None or shard.fate is not None or _has_ended(soft, shard, moved, now):
            del tracker.moved[key]
    jobs = tracker.failing_jobs()
    tracker.outages = {job for job in jobs if _fails_everywhere(namespace, soft, job)}
    tracker.suspected_at = {
        (executor, job): tracker.suspected_at.get((executor, job), now)
        for job in jobs
        if job not in tracker.outages
        for executor in _suspects(namespace, soft, job, now)
    }


def _statuses(soft: SoftState, job: str, executors: Iterable[str]) -> dict[str, JobHealth]:
    statuses = {name: soft.job_failures.comparable(name, job) for name in executors}
    return {name: status for name, status in statuses.items() if status is not None}


def _in_pools_of(
    namespace: NamespaceState, members: Iterable[str], among: Iterable[str]
) -> list[str]:
    records = namespace.executors
    pools = {namespace.pool_of(records[name]) for name in members if name in records}
    return [name for name in among if namespace.pool_of(records[name]) in pools]


def _fails_everywhere(namespace: NamespaceState, soft: SoftState, job: str) -> bool:
    tracker = soft.job_failures
    peers = _in_pools_of(
        namespace, tracker.of_job(job), filter(tracker.of_executor, namespace.executors)
    )
    statuses, was_outage = _statuses(soft, job, peers), job in tracker.outages
    if len(statuses) < len(peers) and not was_outage:
        return False  # a release has added the job
    return is_outage(statuses.values(), was_outage=was_outage)


def _suspects(namespace: NamespaceState, soft: SoftState, job: str, now: float) -> Iterator[str]:
    """Yield the executors on which the job fails, while a peer runs it or a standby could."""
    statuses = soft.job_failures.of_job(job)
    peers_by_pool: dict[str, Mapping[str, JobHealth]] = {}
    for name, record in namespace.executors.items():
        if name not in statuses or not statuses[name].fails_for_most:
            continue
        if (pool := namespace.pool_of(record)) not in peers_by_pool:
            peers_by_pool[pool] = _targets(namespace, soft, name, job, now)
        peers, since = peers_by_pool[pool].values(), statuses[name].failing_since
        steady = (peer for peer in peers if _is_steady(peer, now))
        if any(peer.works_since(since) or not peer.shards for peer in steady):
            yield name


def _is_steady(peer: JobHealth, now: float) -> bool:
    return peer.unsteady_at is None or now >= peer.unsteady_at + STEADY_S


def _targets(
    namespace: NamespaceState, soft: SoftState, source: str, job: str, now: float
) -> Mapping[str, JobHealth]:
    """The open peers on which the job works, or else the standbys that have not failed it."""
    peers = _in_pools_of(namespace, [source], open_names(namespace, soft, now) - {source})
    statuses = _statuses(soft, job, peers)
    if working := {name: status for name, status in statuses.items() if status.works_for_half}:
        return working
    moved = (one for one in soft.job_failures.moved.values() if one.job == job)
    failed = {name for one in moved for name in one.failed_on}
    return {name: one for name, one in statuses.items() if not one.shards and name not in failed}


def _has_ended(soft: SoftState, shard: Shard, moved: MovedJob, now: float) -> bool:
    """Follow a moved shard. Return whether its job works again."""
    owner = shard.executor or ""
    status = soft.job_failures.comparable(owner, moved.job)
    if status is None or shard.state is not ShardState.OWNED or not is_working(soft, shard):
        moved.clear_since = None
        return False
    if moved.source == owner:  # the move was withdrawn
        moved.source = None
    if (failure := status.failures.get(shard.key)) is not None:
        moved.clear_since = None
        if moved.source and failure.last_at is not None:
            moved.record_failure(owner, shard.epoch, status)
        return False
    if moved.clear_since is None:
        moved.clear_since = now
    has_read_records = soft.heard_at(owner) >= moved.clear_since + RECORDS_READ_S
    if not (has_read_records and status.works_since(moved.moved_at)):
        return False
    if moved.source:
        _blame_earlier_owners(soft, shard.key, moved, now)
    return True


def _blame_earlier_owners(soft: SoftState, key: str, moved: MovedJob, now: float) -> None:
    for executor, epoch in moved.failed_on.items():
        status = soft.job_failures.comparable(executor, moved.job)
        if status is not None and not status.works_since(moved.moved_at):
            blame_executor(soft, executor, f"{key} {epoch}", moved.proof_s, now).job = moved.job
            soft.failures.first_failed_on.setdefault(executor, set()).add(key)


def plan_job_moves(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Handoffs away from an executor that is suspected of failing a job, or backed off for it."""
    if now < soft.job_failures.next_moves_at or namespace.info.mass_failure is not None:
        return []
    soft.job_failures.next_moves_at = now + MOVES_INTERVAL_S
    for departure in _departures(namespace, soft, now):
        fleet = build_fleet(namespace, soft, now)
        if moves := _start_moves(namespace, soft, fleet, departure, now):
            soft.job_failures.next_moves_at = now
            return [StartHandoffs(namespace=namespace.info.name, moves=moves, at_ms=at_ms)]
    return []


def _departures(namespace: NamespaceState, soft: SoftState, now: float) -> Iterator[_Departure]:
    def movable(executor: str, keys: Iterable[str], count: int) -> list[Shard]:
        shards = (namespace.shards[key] for key in keys if key in namespace.owned(executor))
        return list(islice((one for one in shards if _can_move(soft, one, now)), max(0, count)))

    for executor, row in soft.exclusions.active(Fault.FAILURES).items():
        if row.job is not None and executor in backed_off(namespace, soft, now):
            # A newer shard is a probe. If that fails, it leaves as a test.
            owned = namespace.owned(executor)
            keys = sorted(key for key, epoch in owned.items() if not row.is_probe(epoch))
            if shards := movable(executor, keys, MOVES_MAX):
                yield _Departure(executor, row.job, shards, is_test=False)
    for executor, job in soft.job_failures.suspected_at:
        count = INCIDENTS_MIN - len(soft.job_failures.awaited_from(executor))
        if shards := movable(executor, _keys_to_test(soft, executor, job, now), count):
            yield _Departure(executor, job, shards, is_test=True)


def _keys_to_test(soft: SoftState, executor: str, job: str, now: float) -> list[str]:
    """The shards that have failed again since a peer worked, which the end of an outage rules out.

    Those that worked most recently come first, because the others may have faults of their own.
    """
    tracker = soft.job_failures
    status = tracker.of_executor(executor).get(job)
    if status is None or now < status.failing_since + PROOF_S:
        return []
    ranks = {}
    for key, failure in status.failures.items():
        moved = tracker.moved.get(key)
        is_own_fault = moved is not None and moved.job == job and moved.is_own_fault
        if is_own_fault or failure.last_at is None:
            continue
        if failure.last_at >= tracker.suspected_at[executor, job]:
            ranks[key] = (failure.is_inherited, -failure.first_at)
    return sorted(ranks, key=ranks.__getitem__)


def _can_move(soft: SoftState, shard: Shard, now: float) -> bool:
    """No run begins while a move waits, so a move must not wait for a long one."""
    if shard.state is not ShardState.OWNED or shard.pin == shard.executor:
        return False
    return not soft.work.is_busy(shard, now, MOVE_AGAIN_S) or is_about_to_fail(soft, shard)


def is_about_to_fail(soft: SoftState, shard: Shard) -> bool:
    """Whether the shard's oldest run is as old as a failed attempt gets.

    A frequent job that waits for a timeout leaves no other moment for a move.
    """
    if (age_s := soft.work.oldest_s(shard)) is None:
        return False
    statuses = soft.job_failures.of_executor(shard.executor or "").values()
    failures = filter(None, (status.failures.get(shard.key) for status in statuses))
    return any(abs(age_s - one.attempt_s) <= min(ATTEMPT_END_S, one.attempt_s) for one in failures)


def _start_moves(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, departure: _Departure, now: float
) -> tuple[HandoffStart, ...]:
    source, job, shards, is_test = departure
    room = namespace.info.policy.drain_in_flight - moves_in_flight(namespace, soft, Cause.DRAIN)
    targets = _targets(namespace, soft, source, job, now)
    executors = tuple(one for one in fleet.executors if one.name in targets)
    # The newest release is not preferred here, because it may be the cause.
    fleet = replace(fleet, executors=executors, newest=frozenset())
    subject = f"job {job}" if job else "a job"
    note = f"{subject} fails on {source}, and {'is tried' if is_test else 'works'} elsewhere"
    moves = []
    for placed in first_chunk(choose_executors(soft, fleet, shards[: max(0, room)])):
        shard = namespace.shards[placed.key]
        moves.append(HandoffStart(shard.key, shard.epoch, placed.executor, Cause.DRAIN, note=note))
        if is_test:
            _record_test(soft, shard, job, now)
        else:
            soft.failures.first_failed_on.setdefault(source, set()).add(shard.key)
    return tuple(moves)


def _record_test(soft: SoftState, shard: Shard, job: str, now: float) -> None:
    tracker, source = soft.job_failures, shard.executor or ""
    status = tracker.of_executor(source)[job]
    failure, before = status.failures[shard.key], tracker.moved.get(shard.key)
    failed_on = before.failed_on if before is not None and before.job == job else {}
    tracker.tested_at[source] = now
    tracker.moved[shard.key] = MovedJob(
        job,
        failed_on | {source: shard.epoch},
        source,
        moved_at=now,
        failing_since=status.failing_since,
        is_regression=not failure.is_inherited,
        proof_s=PROOF_S + failure.attempt_s + min(status.period_s, PROBE_PERIOD_MAX_S),
    )
