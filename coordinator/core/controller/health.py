"""Records failed starts and crashes, and lists the executors that get no shards as a result."""

from coordinator.core.model.eligibility import eligible_among
from coordinator.core.model.shard import Cause, StrikeKind
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.state.limits import current_room
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.failures.backoff import BackoffReason
from coordinator.core.tracking.failures.crashes import (
    NO_CRASH,
    REASSIGN_ALL,
    CrashVerdict,
    crashed_elsewhere,
)
from coordinator.core.tracking.soft_state import SoftState


def record_start_results(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Record the starts and warm-ups that failed or timed out since the last step."""
    soft.starts.expire(now)
    aborted = soft.starts.take_aborted_warmups()
    if not aborted and not namespace.strikes.failed:
        return
    eligible = _eligible(namespace, soft, now)
    for key, target in aborted.items():
        if target in eligible:
            newest = max(namespace.owned(target).values(), default=0)
            soft.failures.record_aborted_warmup(key, target, newest, now)
    available, room = open_names(namespace, soft, now), current_room(namespace)
    for key in namespace.strikes.failed:
        if not soft.failures.is_recorded(shard := namespace.shards[key]):
            choices = eligible_among(room, key, available)
            soft.failures.record_failure(shard, choices, now, soft.tasks.given_up.get(key))


def backed_off(namespace: NamespaceState, soft: SoftState, now: float) -> dict[str, BackoffReason]:
    """The executors that get no shards now only because of failed starts or crashes.

    At least one executor of each pool stays available.
    """
    if not soft.backoff:
        return {}
    pools: dict[str, set[str]] = {}
    for name in _eligible(namespace, soft, now):
        pools.setdefault(namespace.pool_of(namespace.executors[name]), set()).add(name)
    excluded: dict[str, BackoffReason] = {}
    for pool in sorted(pools):
        excluded |= soft.backoff.excluded(pools[pool], now)
    return excluded


def open_names(namespace: NamespaceState, soft: SoftState, now: float) -> set[str]:
    """The executors that can receive shards. Cheaper than `build_fleet`, which also sums loads."""
    return _eligible(namespace, soft, now) - backed_off(namespace, soft, now).keys()


def _eligible(namespace: NamespaceState, soft: SoftState, now: float) -> set[str]:
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    return {
        name
        for name, executor in soft.roster.refreshed(namespace).executors.items()
        if executor.is_open
    } - silent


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
    if verdict.is_crash and any(key in owned for key in soft.parks.on_trial(StrikeKind.CRASH, now)):
        return REASSIGN_ALL
    held = (namespace.shards[key] for key in namespace.strikes.owned(executor))
    is_shared = now < soft.crashes.storm_until or namespace.info.mass_failure is not None
    arrived = (shard for shard in held if shard.cause is not Cause.RESTART)
    if is_shared or any(crashed_elsewhere(shard, executor) for shard in arrived):
        return verdict
    soft.backoff.record_crash(executor, incarnation, now)
    if verdict.is_crash and executor in soft.backoff.excluded(namespace.executors, now):
        return REASSIGN_ALL
    return verdict
