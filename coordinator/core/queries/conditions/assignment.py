"""Detects what keeps shards from getting an owner, or the right one."""

from collections.abc import Collection, Iterator
from itertools import islice
from math import ceil
from typing import Final

from coordinator.core.failures.health.verdict import Signal
from coordinator.core.model.eligibility import Obstacle
from coordinator.core.model.shard import Cause
from coordinator.core.ownership.decisions.mass_failure_failover import hold_limit_s
from coordinator.core.placement.imported_shards import awaited_executors
from coordinator.core.placement.pools_and_ceilings import OTHER_UNIT_RATIO
from coordinator.core.queries.conditions.blame import are_few
from coordinator.core.queries.conditions.imports import unmatched_executors
from coordinator.core.queries.conditions.model import Finding, Observation, Severity
from coordinator.core.queries.shard_health import EXAMINED_MAX
from coordinator.core.queries.traffic import list_names
from coordinator.core.state.room import current_room, describe_wait

UNASSIGNED_S: Final = 60.0
"""How long shards may be without an owner. A failover or a new namespace takes less."""

HANDOFF_STUCK_S: Final = 120.0

REFUSED_JOIN_S: Final = 60.0
"""How long a refused join is reported. The kit retries at least every 15 s."""


def paused_failover(seen: Observation) -> Iterator[Finding]:
    """A mass failure, during which silent executors keep their shards."""
    namespace, soft = seen.namespace, seen.soft
    alarm, policy, hold = namespace.info.mass_failure, namespace.info.policy, soft.mass_failure.hold
    if alarm is None or not alarm.is_holding:
        return
    held = f"{alarm.silent} of {alarm.total} executors are unresponsive; failover is paused"
    limit_s = hold_limit_s(policy)
    if limit_s is None:
        is_unset = policy.mass_failure_hold_s is None
        setting = "mass_failure_hold_s=null" if is_unset else "on_lease_loss=continue"
        yield Finding(f"{held} indefinitely ({setting}).", "indefinite")
        return
    left_s = (
        limit_s - (seen.at_ms - alarm.since_ms) / 1000
        if hold is None
        else max(hold.since + limit_s, hold.responders.grew_at + policy.lease_ttl_s) - seen.now
    )
    silent = soft.leases.silent(policy.lease_ttl_s, seen.now)
    executors = soft.roster.refreshed(namespace).executors
    has_target = any(
        executor.is_open and name not in silent for name, executor in executors.items()
    )
    if not has_target or (hold is not None and hold.lacks_room):
        message = f"{held}: live executors have no room for their shards."
        yield Finding(message, "lacks_room")
    else:
        left_s = max(0.0, left_s)
        message = f"{held} for {ceil(left_s)} s more."
        yield Finding(message, "waiting", retry_in_s=left_s)


def unassigned(seen: Observation) -> Iterator[Finding]:
    """Shards that have had no owner for long."""
    namespace = seen.namespace
    if not any(seen.fleet.counts.values()) and any(unmatched_executors(seen)):
        message = "No shard runs, because no executor has a name for which imported shards wait."
        yield Finding(message, "import_unmatched")
    waiting = _waiting_keys(seen)
    keys = waiting or _unstartable_keys(seen)
    if not keys:
        return
    example = next(iter(keys))
    message = f"{len(keys)} shard(s) have no owner, such as {example!r}."
    causes = (namespace.shards[key].cause for key in islice(keys, EXAMINED_MAX))
    if namespace.executors or Cause.LOST in causes:
        others_start = not waiting and not seen.soft.failures.unexplained()
        is_few = others_start and are_few(seen, len(keys))
        yield Finding(message, affects_few=is_few, names={"KEY": example})
    else:  # a new namespace, or a nightly job whose executors have left
        yield Finding(f"{message} No executor is running.", "not_running", Severity.NOTICE)


def _waiting_keys(seen: Observation) -> Collection[str]:
    stats = seen.soft.stats
    # While an executor is open, a shard that has failed waits only for its next retry.
    since = stats.unplaced_since if seen.fleet.open_executors else stats.vacant_since
    if since is None or seen.now - since < UNASSIGNED_S:
        return ()
    return seen.namespace.placeable


def _unstartable_keys(seen: Observation) -> list[str]:
    """Shards whose starts fail through no fault of their own, even if a retry has an owner now."""
    namespace, blamed = seen.namespace, seen.blamed
    has_failing_tasks = bool(seen.soft.tasks.executors)
    return [
        key
        for key, known in seen.soft.failures.items()
        if known.starts
        and seen.now - known.since >= UNASSIGNED_S
        and key not in blamed
        # The shard must still exist. One that is marked as failed does, and is faster to look up.
        and (key in namespace.strikes.failed or key in namespace.shards)
        and not (has_failing_tasks and _task_fails(seen, key))
    ]


def _task_fails(seen: Observation, key: str) -> bool:
    """Whether the shard has started on its owner, and it is its task that keeps failing.

    An owner may give up a shard whose task fails. A new leader did not see the reason, and counts
    that as a failed start. Without this check, it would report the shard as having no owner.
    """
    series = seen.soft.tasks.of_shard(seen.namespace.shards[key])
    return series is not None and series.signal is Signal.TASK


def stuck_handoff(seen: Observation) -> Iterator[Finding]:
    """A move that takes far longer than its stop should."""
    age_s = seen.soft.stats.oldest_handoff_s(seen.now)
    if age_s > HANDOFF_STUCK_S:
        yield Finding(f"A handoff has been in progress for {age_s:.0f} s.")


def unfinished_import(seen: Observation) -> Iterator[Finding]:
    """A restore that has not ended, or imported owners that have not joined."""
    namespace = seen.namespace
    if namespace.info.is_restoring:
        message = "No shard starts, because a restore has not ended."
        yield Finding(message, "restoring")
    if names := awaited_executors(namespace, seen.at_ms):
        left_s = (namespace.info.import_wait_until_ms - seen.at_ms) / 1000
        message = f"Imported shards wait {ceil(left_s)} s more for {list_names(names)} to join."
        yield Finding(message, "not_joined", retry_in_s=left_s)


def refused_join(seen: Observation) -> Iterator[Finding]:
    """An executor that was recently not allowed to join."""
    refused = seen.soft.rollout.refused_join
    if refused is not None and seen.now - refused.at < REFUSED_JOIN_S:
        message = f"Executor {refused.executor} cannot join: {refused.why}."
        yield Finding(message)


def no_room(seen: Observation) -> Iterator[Finding]:
    """Shards that a pool or a ceiling allows on no executor."""
    for obstacle in sorted({pool.obstacle for pool in seen.pools if pool.obstacle}):
        affected = [pool for pool in seen.pools if pool.obstacle is obstacle]
        count, key = sum(pool.waiting for pool in affected), affected[0].example or ""
        waits = "wait for memory" if obstacle is Obstacle.MAX_MEMORY else "wait"
        why = describe_wait(seen.namespace, key)
        message = f"{count} shard(s) {waits}, such as {key!r}: {why}."
        yield Finding(message, obstacle.value, names={"KEY": key})


def mixed_memory_units(seen: Observation) -> Iterator[Finding]:
    """A policy whose memory ceiling seems to be in another unit than the executors' own."""
    ceiling = seen.namespace.info.policy.max_memory_per_executor
    if ceiling is None or (room := current_room(seen.namespace)) is None:
        return
    names = [
        name
        for name, record in seen.namespace.executors.items()
        if (record.profile.max_memory or 0) >= OTHER_UNIT_RATIO * ceiling
        and room.usage(name).memory > ceiling
    ]
    if names:
        yield Finding(
            f"max_memory_per_executor is {ceiling}, but these executors exceed it, and declare"
            f" at least {OTHER_UNIT_RATIO} times as much: {list_names(names)}. They probably use"
            " another unit, so adding executors will not help."
        )


def misplaced(seen: Observation) -> Iterator[Finding]:
    """Shards that run outside their pool, or above a ceiling."""
    outside = sum(pool.outside for pool in seen.pools if not pool.may_run_outside)
    over = sum(pool.over_ceiling for pool in seen.pools)
    counts = {"shard(s) run outside their pool": outside, "executor(s) exceed a ceiling": over}
    if outside or over:
        yield Finding("; ".join(f"{count} {what}" for what, count in counts.items() if count) + ".")
