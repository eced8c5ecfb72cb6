"""Detects the executors that fail their own health check."""

from collections.abc import Iterator
from typing import Final

from coordinator.core.failures.trackers.evidence import GRACE_S
from coordinator.core.model.actions import CutOff
from coordinator.core.queries.conditions.model import Finding, Observation, Severity
from coordinator.core.queries.traffic import list_names
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

REPORT_AFTER_S: Final = 10.0
"""A check that has failed for less is not reported, unless its executor is being emptied."""


def unhealthy_ages(namespace: NamespaceState, soft: SoftState, now: float) -> dict[str, float]:
    """Return the seconds for which each unhealthy executor's check has failed, longest first."""
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    ages = {
        name: report.failing_s or 0.0
        for name, report in soft.health_checks.failing.items()
        if name in namespace.executors and name not in silent
    }
    return {
        name: ages[name]
        for name in sorted(ages, key=lambda name: (-ages[name], name))
        if ages[name] >= REPORT_AFTER_S or name in soft.verdicts.unhealthy
    }


def unhealthy_executors(seen: Observation) -> Iterator[Finding]:
    """Executors that fail their own health check."""
    namespace, soft = seen.namespace, seen.soft
    ages = unhealthy_ages(namespace, soft, seen.now)
    cut_off = {name: row.cause for name, row in soft.cut_off.items() if name in namespace.executors}
    if ages:
        yield Finding(_describe(seen, ages, cut_off))
    elif returning := [name for name, cause in cut_off.items() if cause is CutOff.UNHEALTHY]:
        message = (
            f"These return once their health check has passed for a while: {list_names(returning)}."
        )
        yield Finding(message, "healthy_again", Severity.INFO)


def _describe(seen: Observation, ages: dict[str, float], cut_off: dict[str, CutOff]) -> str:
    longest = next(iter(ages))
    error = seen.soft.health_checks.failing[longest].error
    total = len(seen.namespace.executors)
    sentences = [
        f"The health check fails on {len(ages)} of {total} executors: {list_names(ages)}.",
        f"On {longest}, it has failed for {ages[longest]:.0f} s: {error!r}.",
    ]
    new = {name for name in ages if cut_off.get(name) is CutOff.NEVER_HEALTHY}
    if emptied := (ages.keys() & cut_off.keys()) - new:
        sentences.append(
            f"Cut off, so that others take the shards that fit: {list_names(emptied)}."
        )
    if new:
        sentences.append(f"Never healthy, and given no shards: {list_names(new)}.")
    if len(ages) > len(emptied) + len(new):
        sentences.append(
            f"Shards leave only after {GRACE_S:g} s in which another executor passes, and at most"
            " half of a pool is emptied."
        )
    return " ".join(sentences)
