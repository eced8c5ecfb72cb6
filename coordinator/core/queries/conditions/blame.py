"""Describes the shards and executors that the leader holds responsible for failures."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, filterfalse, islice
from math import ceil
from typing import Final

from coordinator.core.balancing.decisions.decide import STARTS_FAILING
from coordinator.core.failures.decisions.readiness import keeps_crashing_under_its_name
from coordinator.core.failures.health.exclusions import BACKOFFS, Fault, Spared
from coordinator.core.failures.health.parks import is_parked_for_crashes
from coordinator.core.failures.health.retries import FailedShard, Standing
from coordinator.core.failures.health.verdict import Signal
from coordinator.core.failures.trackers.tasks import FailureSeries
from coordinator.core.model.actions import CutOff
from coordinator.core.model.shard import Shard
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.queries.conditions.executors import RECENT_MINUTES
from coordinator.core.queries.conditions.failed_jobs import find_failing_jobs
from coordinator.core.queries.conditions.model import Finding, Observation, Severity
from coordinator.core.queries.failures import (
    FEW_SHARDS,
    FEW_SHARDS_RATIO,
    LARGE_SHARE,
    MEMORY_ADVICE,
    describe_errors,
    group_by_error,
)
from coordinator.core.queries.shard_health import EXAMINED_MAX, failing_keys
from coordinator.core.queries.traffic import (
    describe_unreachable,
    hosts_that_routers_miss,
    list_names,
    unreachable_hosts,
)
from coordinator.core.tracking.soft_state import SoftState

STORE_FAILING_S: Final = 10.0
"""How long a store must fail before that needs attention. A database restarts faster."""

RESTARTS_MIN: Final = 3


def failing_shards(seen: Observation) -> Iterator[Finding]:
    """Tasks that keep failing for an unknown reason, or a task or job that fails for many shards.

    This pages, unless they are few. A few shards that are known to be broken are left out, so that
    the page ends, and the next fault pages again.
    """
    namespace, soft = seen.namespace, seen.soft
    suspects = (key for key, known in soft.failures.items() if _is_expected_to_fail(known))
    broken = seen.blamed
    keys = filterfalse(broken.__contains__, chain(failing_keys(namespace, soft), suspects))
    distinct = dict.fromkeys(islice(keys, 2 * EXAMINED_MAX))  # a key comes at most twice
    examined = list(islice(filter(None, map(namespace.shards.get, distinct)), EXAMINED_MAX))
    shards = [shard for shard in examined if _keeps_failing(soft, shard)]
    total, sentences = len(namespace.shards), []
    if shards:
        count = f"At least {len(shards)}" if len(examined) == EXAMINED_MAX else len(shards)
        sentences += [f"{count} of {total} shard(s) keep failing.", _describe(seen, shards)[0]]
    new = len(_recently_broken(seen, broken))
    if new > max(FEW_SHARDS, FEW_SHARDS_RATIO * total):  # `broken_shards` quotes their errors
        sentences.append(f"{new} of {total} shards broke in the last {RECENT_MINUTES} minutes.")
    elif len(broken) > max(1, LARGE_SHARE * total):
        sentences.append(f"{len(broken)} of {total} shards are broken.")
    if sentences:
        yield Finding(" ".join(sentences), affects_few=are_few(seen, len(shards), new))
    yield from find_failing_jobs(seen, is_widespread=True)


def are_few(seen: Observation, failing: int, newly_broken: int = 0) -> bool:
    """Whether nobody would be paged if so many failing shards turned out to be broken.

    Shards that are not meant to run now do not count as working.
    """
    namespace, down = seen.namespace, failing + len(seen.blamed)
    retried = len(namespace.strikes.failed) + len(namespace.strikes.auto_parked)
    total = sum(seen.fleet.counts.values()) + retried
    return (
        failing + newly_broken <= max(FEW_SHARDS, FEW_SHARDS_RATIO * total)
        and down <= max(1, LARGE_SHARE * total)
        and down < total
    )


def _is_expected_to_fail(known: FailedShard) -> bool:
    """Whether a shard counts as failing during its next attempt, which may take minutes to fail."""
    if known.standing is Standing.UNDECIDED:
        return known.failed_everywhere and known.futile_runs > 0 and known.is_task_given_up
    return known.standing is Standing.SUSPECT


def _keeps_failing(soft: SoftState, shard: Shard) -> bool:
    series = soft.tasks.of_shard(shard)
    standing, known = soft.failures.standing(shard.key), soft.failures.get(shard.key)
    if known is not None and _is_expected_to_fail(known):
        return True
    if series is None:  # it waits for a retry; another condition describes failed starts
        return known is not None and known.failed_everywhere and known.is_task_given_up
    has_failed_before = standing is not Standing.WORKS and series.signal is Signal.TASK
    return series.keeps_failing() or has_failed_before


def restarting_shards(seen: Observation) -> Iterator[Finding]:
    """Tasks that fail again and again, but run for so long that they may work in between."""
    soft = seen.soft
    keys = (
        key
        for executor in sorted(soft.tasks.executors)
        for key, series in soft.tasks.of_executor(executor).items()
        if _keeps_restarting(series)
    )
    if shards := list(filter(None, map(seen.namespace.shards.get, islice(keys, EXAMINED_MAX)))):
        errors, example = _describe(seen, shards)
        yield Finding(
            f"{len(shards)} shard(s) have failed {RESTARTS_MIN} times or more, without a"
            f" successful block since. {errors}",
            names={"KEY": example},
        )


def _describe(seen: Observation, shards: list[Shard]) -> tuple[str, str]:
    """Quote the shards' errors, and say for how long they have run since. Also return an example.

    A repaired task stays in a hold until it has proved itself, so only that time shows the repair.
    """
    groups = group_by_error(seen.soft, shards)
    text = describe_errors(groups)
    all_series = ((shard.key, seen.soft.tasks.of_shard(shard)) for shard in shards)
    runs = sorted((one.running_s, key) for key, one in all_series if one and not one.is_failing)
    if len(runs) == 1:
        text += f" {runs[0][1]} has run for {runs[0][0]:.0f} s since its last failure."
    elif runs:
        times = " to ".join(dict.fromkeys(f"{runs[at][0]:.0f}" for at in (0, -1)))
        text += f" {len(runs)} of them have run for {times} s since their last failure."
    return text, groups[0].keys[0]


def _keeps_restarting(series: FailureSeries) -> bool:
    """A task that has outlasted its quick failures is repaired, unless a block must show that."""
    if series.signal is Signal.TASK or not series.is_recurring:
        return False
    return series.count >= RESTARTS_MIN and (series.is_unclear or series.needs_success)


def broken_shards(seen: Observation) -> Iterator[Finding]:
    """Shards that fail on any executor while others work. The leader parks and retries them."""
    keys = seen.blamed
    if not keys:
        return
    message = f"{len(keys)} shard(s) fail on any executor, and are retried."
    new = _recently_broken(seen, keys)
    if 0 < len(new) < len(keys):
        message += f" Of these, {len(new)} broke in the last {RECENT_MINUTES} minutes."
    examined = seen.namespace.shards.get_all(islice(new or keys, EXAMINED_MAX))
    errors, example = _describe(seen, examined)
    message += f" {errors}"
    if any(shard.is_auto_parked and is_parked_for_crashes(shard) for shard in examined):
        message += f" {MEMORY_ADVICE}"
    retries = map(seen.soft.parks.retry_at, seen.namespace.strikes.auto_parked)
    left_s = _soonest(retries, seen.now)
    if left_s is not None:
        message += f" Next retry in {ceil(left_s)} s."
    yield Finding(
        message, "poison", None if new else Severity.NOTICE, left_s, names={"KEY": example}
    )


def _recently_broken(seen: Observation, keys: Iterable[str]) -> list[str]:
    # A park by an earlier leader has the time of the election, and is no news.
    since = max(seen.soft.began_at, seen.now - 60 * RECENT_MINUTES)

    def is_recent(key: str) -> bool:
        known = seen.soft.failures.get(key)
        if known is None:  # it was parked after crashes
            crash = seen.namespace.shards[key].strikes[-1]
            return seen.at_ms - crash.at_ms < 60_000 * RECENT_MINUTES
        return known.since > since

    return [*filter(is_recent, keys)]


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


def backed_off_executors(seen: Observation) -> Iterator[Finding]:
    """Executors that keep failing or crashing. They get no shards, unless they are needed."""
    excluded = backed_off(seen.namespace, seen.soft, seen.now)
    for reason in BACKOFFS:
        if names := [name for name, why in excluded.items() if why is reason]:
            left_s = _soonest(map(seen.soft.exclusions.probe_at, names), seen.now)
            probe = (
                "They are being tested." if left_s is None else f"Next probe in {ceil(left_s)} s."
            )
            cause = "failed tasks or starts" if reason is Fault.FAILURES else "crashes"
            is_crashing = reason is Fault.CRASHES
            listed = _with_hosts(seen, names) if is_crashing else list_names(names)
            message = f"Executors that get no shards after {cause}: {listed}. {probe}"
            joined_ms = {name: seen.namespace.executors[name].joined_at_ms for name in names}
            error = seen.soft.errors.newest_on(joined_ms)
            if error is not None and reason is Fault.FAILURES:
                message += f" Last error there: {error.text.rstrip('.')}."
            blocks = not is_crashing or any(
                keeps_crashing_under_its_name(seen.soft, name) for name in names
            )
            severity = Severity.BLOCKING if blocks else Severity.WARNING
            yield Finding(message, reason.value, severity, left_s, names={"EXECUTOR": min(names)})
    yield from _crashing_in_service(seen)


_WHY_SPARED: Final = {
    Spared.NO_ROOM: "the others had no room for them",
    Spared.MOST_CRASH: "most of their pool keeps crashing too",
}


def _crashing_in_service(seen: Observation) -> Iterator[Finding]:
    namespace, names = seen.namespace, defaultdict(list)
    for name, row in seen.soft.exclusions.active(Fault.CRASHES).items():
        if name not in namespace.executors or not namespace.is_eligible(namespace.executors[name]):
            continue
        is_last_resort = namespace.has_limits and namespace.owned(name) and row.epoch is None
        if row.spared is not None:
            names[row.spared].append(name)
        elif is_last_resort:
            names[Spared.NO_ROOM].append(name)
    sentences = [
        f"Executors that keep crashing, but keep their shards because {why}:"
        f" {_with_hosts(seen, names[spared])}."
        for spared, why in _WHY_SPARED.items()
        if spared in names
    ]
    if sentences:
        yield Finding(" ".join(sentences), "crashes_in_service", Severity.WARNING)


def _with_hosts(seen: Observation, names: Iterable[str]) -> str:
    hosts = {name: seen.namespace.executors[name].profile.host for name in names}
    return list_names([f"{name} on host {host}" if host else name for name, host in hosts.items()])


def unreachable_workers(seen: Observation) -> Iterator[Finding]:
    """Workers that give no response to other workers, or to routers."""
    soft = seen.soft
    hosts = unreachable_hosts(seen.namespace, soft)
    causes = (CutOff.UNREACHABLE, CutOff.NO_STORE)
    names = {name for name, row in soft.cut_off.items() if row.cause in causes}
    names &= seen.namespace.executors.keys()
    cut_off = list_names(names - soft.verdicts.without_store)
    if hosts:
        message, reason = describe_unreachable(hosts), "no_response"
        if cut_off:
            message += f" Cut off, so that other workers take their shards: {cut_off}."
        if soft.links.is_too_wide:
            message += " Requests fail, because too few workers would be left to take the shards."
            reason = "too_wide"
        yield Finding(message, "closed_port" if soft.links.closed_ports else reason)
    elif cut_off:
        message = f"Cut-off workers return once no fault is reported for a while: {cut_off}."
        yield Finding(message, "returning", Severity.INFO)
    if hosts := hosts_that_routers_miss(seen.namespace, soft, seen.now, is_closed_to_all=True):
        message = (
            f"{describe_unreachable(hosts, 'Routers')} Their calls fail, and no other machine is"
            " known to get through. The shards stay, because too few executors can confirm it."
        )
        yield Finding(message, "closed_port", Severity.WARNING)
    if hosts := hosts_that_routers_miss(seen.namespace, soft, seen.now, is_closed_to_all=False):
        message = f"{describe_unreachable(hosts, 'Routers')} The fault may be these routers' own."
        yield Finding(message, "some_routers", Severity.NOTICE)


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
