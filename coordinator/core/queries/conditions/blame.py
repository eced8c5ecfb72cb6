"""Describes the shards and executors that the leader holds responsible for failures."""

from collections.abc import Iterator
from itertools import islice
from math import ceil
from typing import Final

from coordinator.core.controller.balancing.passes import STARTS_FAILING
from coordinator.core.controller.health import backed_off
from coordinator.core.health.exclusions import BACKOFFS
from coordinator.core.health.verdict import Signal
from coordinator.core.queries.conditions.model import Finding, Observation, Severity
from coordinator.core.queries.failures import describe_errors
from coordinator.core.queries.shard_health import EXAMINED_MAX, describe_failing
from coordinator.core.queries.traffic import describe_unreachable, list_names, unreachable_hosts

STORE_FAILING_S: Final = 10.0
"""How long a store must fail before that needs attention. A database restarts faster."""


def failing_shards(seen: Observation) -> Iterator[Finding]:
    """Shards whose task or start keeps failing."""
    if message := describe_failing(seen.namespace, seen.soft):
        yield Finding(message)


def failing_starts(seen: Observation) -> Iterator[Finding]:
    """Failed starts that no shard or executor is blamed for."""
    if fence := seen.soft.errors.fence_ahead(seen.namespace, seen.now):
        message = (
            f"Shard {fence.key!r} is fenced out: its store has epoch {fence.epoch},"
            " which another cluster issued."
        )
        yield Finding(message, "fenced_out")
    if count := seen.soft.failures.unexplained():
        message = f"Balancing is stopped: {count} shard(s) failed to start, and none started since."
        yield Finding(message, STARTS_FAILING)
    elif Signal.START in seen.soft.verdicts.outages:
        yield Finding("Balancing is stopped: most shards fail to start.", STARTS_FAILING)


def parked_shards(seen: Observation) -> Iterator[Finding]:
    """Shards that the leader has parked."""
    if keys := seen.namespace.strikes.auto_parked:
        left_s = _soonest(map(seen.soft.exclusions.retry_at, keys), seen.now)
        retry = "" if left_s is None else f" Next retry in {ceil(left_s)} s."
        shards = [seen.namespace.shards[key] for key in islice(keys, EXAMINED_MAX)]
        errors = describe_errors(seen.soft, shards)
        message = f"{len(keys)} shard(s) are parked after failures or crashes. {errors}{retry}"
        yield Finding(message, "poison", retry_in_s=left_s)


def backed_off_executors(seen: Observation) -> Iterator[Finding]:
    """Executors that get no shards after failures."""
    excluded = backed_off(seen.namespace, seen.soft, seen.now)
    for reason in BACKOFFS:
        if names := [name for name, why in excluded.items() if why is reason]:
            left_s = _soonest(map(seen.soft.exclusions.probe_at, names), seen.now)
            probe = (
                "They are being tested." if left_s is None else f"Next probe in {ceil(left_s)} s."
            )
            cause = reason.replace("_", " ")
            message = f"Executors that get no shards after {cause}: {list_names(names)}. {probe}"
            yield Finding(message, reason.value, retry_in_s=left_s)


def unreachable_workers(seen: Observation) -> Iterator[Finding]:
    """Workers that get no response from each other."""
    soft = seen.soft
    hosts = unreachable_hosts(seen.namespace, soft)
    names = soft.cut_off.keys() & seen.namespace.executors.keys()
    cut_off = list_names(names - soft.verdicts.without_store)
    if hosts:
        message, reason = describe_unreachable(hosts), "no_response"
        if cut_off:
            message += f" Cut off, so that other workers take their shards: {cut_off}."
        if soft.links.is_too_wide:
            message += " Requests fail, because too few workers would be left to take the shards."
            reason = "too_wide"
        yield Finding(message, reason)
    elif cut_off:
        message = f"Cut-off workers return once no fault is reported for a while: {cut_off}."
        yield Finding(message, "returning", Severity.INFO)


def failing_stores(seen: Observation) -> Iterator[Finding]:
    """Executors that cannot use their store."""
    soft = seen.soft
    silent = soft.leases.silent(seen.namespace.info.policy.lease_ttl_s, seen.now)
    reports = {name: traffic for name, traffic in soft.traffic.reports() if name not in silent}
    cut_off = soft.verdicts.without_store
    ages = {
        name: traffic.store_failing_s
        for name, traffic in reports.items()
        if traffic.store_failing_s is not None
        and (traffic.store_failing_s >= STORE_FAILING_S or name in cut_off)
    }
    if not ages:
        return
    longest = max(sorted(ages), key=ages.__getitem__)
    message = (
        f"{len(ages)} of {len(reports)} workers cannot use their store: {list_names(ages)}."
        f" {longest} has failed for {ages[longest]:.0f} s: {reports[longest].store_error!r}."
    )
    if cut_off:
        message += f" Cut off, so that others take their saved shards: {list_names(cut_off)}."
    yield Finding(message)


def _soonest(times: Iterator[float | None], now: float) -> float | None:
    return min((max(0.0, at - now) for at in times if at is not None), default=None)
