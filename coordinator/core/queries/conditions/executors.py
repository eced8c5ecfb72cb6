"""Detects faults of executors and their work that the leader cannot repair by itself."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from coordinator.core.model.events import EventKind
from coordinator.core.ownership.decisions.strays import find_strays
from coordinator.core.queries.conditions.model import Finding, Observation, Severity
from coordinator.core.queries.traffic import NAMES_MAX, list_names
from coordinator.core.queries.unclean_ends import unclean_ends

RECENT_MINUTES: Final = 15
"""How long a failed stop, a crash or a broken shard counts as news."""

CRASHES_MIN: Final = 3
"""This many recent crashes are reported. Failover deals with a single one."""

CRASH_LOOP_MINUTES: Final = 5
"""The check fails only if those crashes were within this time, so it passes soon after a repair."""

SLOW_START_S: Final = 300
"""A start that has run this long needs attention. It is not interrupted."""

LONG_WORK_S: Final = 900
"""Work that has run this long is named. Only its author knows whether it hangs."""

LATE_JOB_S: Final = 300
"""A scheduled run that has waited this long is reported."""

UNSAVED_S: Final = 60.0
"""The age at which an unsaved change needs attention."""

FAILED_SHARE: Final = 0.01
CLIENT_ERRORS: Final = ("invalid_key", "not_found")


def slow_starts(seen: Observation) -> Iterator[Finding]:
    """Shards that have been starting for long."""
    if keys := list(seen.soft.unstarted.begun_before(seen.at_ms - 1000 * SLOW_START_S)):
        minutes = SLOW_START_S // 60
        yield Finding(
            f"{len(keys)} shard(s) have been starting for over {minutes} min: {list_names(keys)}."
        )


def long_work(seen: Observation) -> Iterator[Finding]:
    """Shards with a job's run or an `in_use()` block that has lasted long."""
    ages = {key: age_s for key, age_s in seen.soft.work.ages() if age_s >= LONG_WORK_S}
    if ages:
        oldest = max(ages, key=ages.__getitem__)
        yield Finding(
            f"{len(ages)} shard(s) have work that has run for over {LONG_WORK_S // 60} min."
            f" The oldest is in {oldest}: {ages[oldest] / 60:.0f} min.",
            names={"KEY": oldest},
        )


def late_jobs(seen: Observation) -> Iterator[Finding]:
    """Scheduled runs that are long overdue, and have not begun."""
    lateness = seen.soft.jobs.lateness(seen.now)
    names = [name for name, late_s in lateness.items() if late_s >= LATE_JOB_S]
    if not names:
        return
    minutes = max(lateness.values()) / 60
    message = f"Scheduled jobs are up to {minutes:.0f} min late on {list_names(names)}."
    runs = (
        (age_s, job, key)
        for name in names
        for job, report in seen.soft.jobs.reports.get(name, {}).items()
        for key, age_s in report.running.items()
        if age_s >= LATE_JOB_S and key in seen.namespace.owned(name)
    )
    if (longest := max(runs, default=None)) is None:
        yield Finding(message)
        return
    age_s, job, key = longest
    yield Finding(
        f"{message} Job {job} of shard {key} has run for {age_s / 60:.0f} min.",
        "long_run",
        names={"JOB": job},
    )


def warnings(seen: Observation) -> Iterator[Finding]:
    """The warnings in executors' heartbeats."""
    if texts := seen.soft.reports.warnings:
        yield Finding(_quote("Warning", texts))


def notices(seen: Observation) -> Iterator[Finding]:
    """The notices in executors' heartbeats."""
    if texts := seen.soft.reports.notices:
        yield Finding(_quote("Notice", texts))


def _quote(title: str, by_executor: Mapping[str, str]) -> str:
    """Quote the first few distinct texts, with their senders."""
    senders: dict[str, list[str]] = {}
    for executor, text in by_executor.items():
        senders.setdefault(text, []).append(executor)
    return " ".join(
        f"{title} from {list_names(senders[text])}: {text.rstrip('.')}."
        for text in sorted(senders)[:NAMES_MAX]
    )


def stray_shards(seen: Observation) -> Iterator[Finding]:
    """Executors that run shards which they do not own."""
    strays = find_strays(seen.namespace, seen.soft, seen.now)
    if not strays:
        return
    names = list_names({stray.executor for stray in strays})
    message = f"Executors that run shards which they do not own: {names}."
    if doubles := {stray.key for stray in strays if stray.other is not None}:
        message += f" Shards that run twice: {list_names(doubles)}."
    yield Finding(message)


def failed_stops(seen: Observation) -> Iterator[Finding]:
    """Recent stops that may have lost state."""
    since_ms = seen.at_ms - 60_000 * RECENT_MINUTES
    stops = (event for event in seen.namespace.events.rare if event.kind is EventKind.STOP_FAILED)
    if count := sum(event.count for event in stops if event.at_ms > since_ms):
        yield Finding(
            f"{count} stop(s) or save(s) failed in the last {RECENT_MINUTES} minutes,"
            " so state may be lost."
        )


def crashes(seen: Observation) -> Iterator[Finding]:
    """Executors that recently ended without leaving, whether or not they are back."""
    if message := _describe_crashes(seen, CRASH_LOOP_MINUTES):
        yield Finding(message)
    elif message := _describe_crashes(seen, RECENT_MINUTES):
        yield Finding(message, severity=Severity.NOTICE)


def _describe_crashes(seen: Observation, minutes: int) -> str:
    ends = list(unclean_ends(seen.namespace, seen.at_ms - 60_000 * minutes))
    if len(ends) < CRASHES_MIN:
        return ""
    names = list_names({event.executor or "" for event in ends})
    message = f"Executors crashed {len(ends)} times in the last {minutes} minutes: {names}."
    by_host = Counter(event.host for event in ends)
    if hosts := [host for host, count in by_host.items() if host and count > 1]:
        message += f" Hosts with repeated crashes: {list_names(hosts)}."
    return message


def failing_requests(seen: Observation) -> Iterator[Finding]:
    """Keyed requests that the workers' middleware answers with an error."""
    soft = seen.soft
    silent = soft.leases.silent(seen.namespace.info.policy.lease_ttl_s, seen.now)
    requests, errors = 0, Counter[str]()
    for name, _ in soft.traffic.reports():
        if name not in silent:
            recent = soft.traffic.recent_counts(name)
            requests += recent.requests
            errors += recent.errors
    for cause in CLIENT_ERRORS:
        del errors[cause]
    if errors.total() <= FAILED_SHARE * requests:
        return
    causes = ", ".join(f"{count} {cause}" for cause, count in sorted(errors.items()))
    yield Finding(
        f"Recent keyed requests failed in the middleware: {causes}. Workers ran {requests}."
    )


def unsaved_changes(seen: Observation) -> Iterator[Finding]:
    """Executors with an old unsaved change."""
    ages = {
        name: t.unsaved_s for name, t in seen.soft.traffic.reports() if t.unsaved_s >= UNSAVED_S
    }
    if not ages:
        return
    yield Finding(
        f"Changes have been unsaved for up to {max(ages.values()):.0f} s on {list_names(ages)}."
    )
