"""Chooses the workers to cut off for their own health check.

The verdict is that of a store, with one limit. A check may fail because its worker is busy. The
workers that take its shards then get busy and fail too, until one worker has every shard. So at
most half of a pool is emptied.

A worker that has never passed is different: keeping shards from it adds no load to the others. It
is cut off at once and without a limit, but only the first rule takes away what it already has.

A worker without a check is no healthy peer, because it may share the fault. Balancing gives no
shards to a worker whose check fails, nor until it has passed for four times as long, or for a
minute. It looks idle, and would attract shards. A fixed wait would either miss a check that flaps
slowly, or keep a worker empty whose check fails one call now and then.
"""

from collections import Counter
from collections.abc import Container, Mapping
from collections.abc import Set as AbstractSet

from coordinator.core.failures.health.verdict import Evidence, judge
from coordinator.core.failures.trackers.evidence import GRACE_S
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


def choose_unhealthy(
    namespace: NamespaceState,
    soft: SoftState,
    pool_of: Mapping[str, str],
    *,
    silent: Container[str],
    faulty: AbstractSet[str],
    earlier: set[str],
    emptied: Container[str],
) -> tuple[set[str], set[str]]:
    """Return the workers to empty, and those that must return early to keep within the limit.

    `pool_of` has the pool of each worker that no operator has taken out of service. The `faulty`
    ones have a broken link or a failing store. The `earlier` ones are already being emptied for
    their health check alone, and the `emptied` ones for any cause.
    """
    if not (earlier or soft.health_checks.failing):
        return set(), set()
    unused = {
        name for name in soft.health_checks.never_passed - earlier if not namespace.owned(name)
    }
    members = {name: pool for name, pool in pool_of.items() if name not in unused}
    evidence = soft.health_checks.evidence({n for n in members.keys() - faulty if n not in silent})
    blamed = judge(evidence, members, earlier).blamed
    room = {pool: size // 2 for pool, size in Counter(members.values()).items()}
    for name in members.keys() - earlier - blamed:
        if name in emptied:
            room[members[name]] -= 1

    def rank(name: str) -> tuple[bool, bool, float, str]:
        """Order the candidates for the half that may be emptied.

        Those already emptied come first, and then the longest failures. Those that have passed for
        `GRACE_S` come last: only they give up their place, because the others may soon recover too.
        """
        seen = evidence.get(name, Evidence())
        has_recovered = seen.worked_at - seen.works_since >= GRACE_S
        return has_recovered, name not in earlier, seen.failing_since, name

    chosen = set()
    for name in sorted(blamed | earlier, key=rank):
        if room[members[name]] > 0:
            room[members[name]] -= 1
            chosen.add(name)
    return chosen & blamed, earlier - chosen


def choose_never_healthy(
    namespace: NamespaceState,
    soft: SoftState,
    pool_of: Mapping[str, str],
    now: float,
    *,
    emptied: AbstractSet[str],
) -> set[str]:
    """Return the workers that have not passed yet, in pools that have a healthy one in service."""
    earlier = soft.cut_off.keys() - emptied
    unheard = {name for name in earlier if soft.is_unheard(namespace, name, now)}
    waiting = soft.health_checks.never_passed | unheard
    if not waiting:
        return set()
    peers = pool_of.keys() - waiting - emptied
    served = {pool_of[name] for name in peers if _is_healthy(namespace, soft, name)}
    return {name for name in waiting - emptied if pool_of.get(name) in served}


def _is_healthy(namespace: NamespaceState, soft: SoftState, name: str) -> bool:
    """A worker of a release without a check counts too. One that has only just joined does not."""
    if soft.health_checks.of(name) is None:
        return bool(namespace.owned(name))
    return name not in soft.health_checks.failing
