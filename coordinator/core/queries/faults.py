"""Describes the faults of a namespace that the leader cannot repair by itself.

Each function returns a message, or nothing without that fault. `list_holds` lists them, so that
`shardctl cluster check` warns whenever the corresponding alert fires.
"""

from collections import Counter
from typing import Final

from coordinator.core.controller.strays import find_strays
from coordinator.core.model.events import EventKind
from coordinator.core.queries.restarts import unclean_ends
from coordinator.core.queries.traffic import list_names
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

UNASSIGNED_S: Final = 60.0
"""How long shards may be without an owner. A failover or a new namespace takes less."""

HANDOFF_STUCK_S: Final = 120.0

FAILED_STOP_MS: Final = 900_000
"""How long a failed stop is reported."""

CRASHES_MS: Final = 300_000
CRASHES_MIN: Final = 3
"""This many crashes within `CRASHES_MS` need attention. Failover deals with a single one."""

STORE_FAILING_S: Final = 10.0
"""How long a store must fail before that needs attention. A database restarts faster."""

UNSAVED_S: Final = 60.0
"""The age at which an unsaved change needs attention."""

_FAILED_SHARE: Final = 0.01
_CLIENT_ERRORS: Final = ("invalid_key", "not_found")


def describe_unassigned(namespace: NamespaceState, soft: SoftState, now: float) -> str:
    """Shards that have had no owner for long. A namespace that nobody uses yet has no fault."""
    since, keys = soft.stats.vacant_since, namespace.placeable
    if not keys or since is None or now - since < UNASSIGNED_S:
        return ""
    example = next(iter(keys))
    if not namespace.executors and namespace.shards[example].epoch == 0:
        return ""
    return f"{len(keys)} shard(s) have no owner, such as {example!r}."


def describe_strays(namespace: NamespaceState, soft: SoftState, now: float) -> str:
    """Executors that run shards which they do not own."""
    strays = find_strays(namespace, soft, now)
    if not strays:
        return ""
    names = list_names({stray.executor for stray in strays})
    message = f"Executors that run shards which they do not own: {names}."
    if doubles := {stray.key for stray in strays if stray.other is not None}:
        message += f" Shards that run twice: {list_names(doubles)}."
    return message


def describe_failed_stops(namespace: NamespaceState, at_ms: int) -> str:
    """Recent stops that may have lost state."""
    stops = (event for event in namespace.events.rare if event.kind is EventKind.STOP_FAILED)
    count = sum(event.count for event in stops if at_ms - event.at_ms < FAILED_STOP_MS)
    if not count:
        return ""
    return f"{count} stop(s) or save(s) failed in the last 15 minutes, so state may be lost."


def describe_crashes(namespace: NamespaceState, at_ms: int) -> str:
    """Executors that recently ended without leaving, whether or not they are back."""
    names = [event.executor or "" for event in unclean_ends(namespace, at_ms - CRASHES_MS)]
    if len(names) < CRASHES_MIN:
        return ""
    return f"Executors crashed {len(names)} times in the last 5 minutes: {list_names(set(names))}."


def describe_stuck_handoff(soft: SoftState, now: float) -> str:
    """A move that takes far longer than its stop should."""
    age_s = soft.stats.oldest_handoff_s(now)
    return f"A handoff has been in progress for {age_s:.0f} s." if age_s > HANDOFF_STUCK_S else ""


def describe_failing_requests(namespace: NamespaceState, soft: SoftState, now: float) -> str:
    """The share of recent keyed requests that the workers' middleware failed, by cause."""
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    requests, errors = 0, Counter[str]()
    for name, _ in soft.traffic.reports():
        if name not in silent:
            recent = soft.traffic.recent_counts(name)
            requests += recent.requests
            errors += recent.errors
    for cause in _CLIENT_ERRORS:
        del errors[cause]
    if errors.total() <= _FAILED_SHARE * requests:
        return ""
    causes = ", ".join(f"{count} {cause}" for cause, count in sorted(errors.items()))
    return f"Of {requests} recent keyed requests, these failed in the middleware: {causes}."


def describe_failing_stores(namespace: NamespaceState, soft: SoftState, now: float) -> str:
    """The workers that cannot use their store, and the error of the first that failed."""
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    reports = {name: traffic for name, traffic in soft.traffic.reports() if name not in silent}
    cut_off = soft.cut_offs.without_store
    ages = {
        name: traffic.store_failing_s
        for name, traffic in reports.items()
        if traffic.store_failing_s is not None
        and (traffic.store_failing_s >= STORE_FAILING_S or name in cut_off)
    }
    if not ages:
        return ""
    longest = max(sorted(ages), key=ages.__getitem__)
    message = (
        f"{len(ages)} of {len(reports)} workers cannot use their store: {list_names(ages)}."
        f" {longest} has failed for {ages[longest]:.0f} s: {reports[longest].store_error!r}."
    )
    if cut_off:
        message += f" Cut off, so that others take their saved shards: {list_names(cut_off)}."
    return message


def describe_unsaved(soft: SoftState) -> str:
    """The workers with an old unsaved change."""
    ages = {name: t.unsaved_s for name, t in soft.traffic.reports() if t.unsaved_s >= UNSAVED_S}
    if not ages:
        return ""
    return f"Changes have been unsaved for up to {max(ages.values()):.0f} s on {list_names(ages)}."
