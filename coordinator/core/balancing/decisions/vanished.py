"""Finds the executors on which most shards have lost their load together.

A worker whose work fails at once has almost no load, and reports no failure if its code catches the
errors. Balancing by load would give it the heaviest shards of the healthy workers, whose load then
vanishes too. The leader cannot tell such a worker from one whose work has ended. So it takes
nothing from it, but no longer treats its low load as a reason to give it more.

The executor's total is not enough to find it, because that also falls when one heavy shard ends a
burst. The rule therefore counts shards. A shard is *active* if its last report has at least half
of its mean. Many healthy shards are inactive at any moment, as between the runs of a job, and all
are in an outage of the whole pool. So the executor's *peers*, the others of its pool, show how many
active shards to expect.

Empty executors are no peers, because their last reports would hide an outage of the pool. Nor are
those in this state, which would hide that the pool's load has declined. A shard that was first
measured on such an executor counts as its pool's mean shard, or no former mean would be left where
keys come and go. The state ends when the executor is full, or has its share of active shards again.
"""

from collections.abc import Mapping, Sequence
from math import fsum
from typing import Final, NamedTuple

from coordinator.core.balancing.trackers.modes import OPERATOR
from coordinator.core.model.policy import BalanceBy
from coordinator.core.planner import Incremental, PlanExecutor, by_pool
from coordinator.core.planner.incremental import EXECUTOR_WORK
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacity
from coordinator.core.tracking.loads.shift import SAMPLE_S
from coordinator.core.tracking.loads.tracker import REPORT_SAMPLE_MAX
from coordinator.core.tracking.loads.vanished import VanishedLoad
from coordinator.core.tracking.soft_state import SoftState

LOW_RATIO: Final = 0.5
"""In each comparison below, a load or a number of shards is low under this part of the other."""

MISSING_BY_CHANCE: Final = 2.0
"""This many shards can become inactive together by chance."""

IDLE_TO_PEER_SHARD_RATIO: Final = 0.1
"""Shards below this part of the peers' mean shard are not counted. They have no load to lose."""

CONFIRM_S: Final = 20.0
"""A loss must last for this long: two reports of an executor at rest."""

WITHOUT_CAPACITY_S: Final = 3600.0
"""The longest time in that state without a known capacity, where no peer may ever count as full."""

PEERS_MAX: Final = 8
"""The peers whose shards are counted, which bounds the length of a slice."""

_BATCH_SHARDS: Final = 2_000


class _Peers(NamedTuple):
    utilisation: float
    """The median, by recent loads."""
    shard_load: float
    """The mean."""
    active_ratio: float


def observe_vanished_loads(
    namespace: NamespaceState, soft: SoftState, now: float
) -> Incremental[None]:
    """Update `soft.vanished`."""
    vanished = soft.vanished
    if soft.balancer.mode is OPERATOR or namespace.info.policy.balancer.by is BalanceBy.COUNT:
        vanished.executors, vanished.confirmed = {}, frozenset()
        return
    for name in [*vanished.executors]:
        if not namespace.owned(name):
            yield from _restore_means(soft, name, vanished.executors.pop(name).former)
    candidates = {name for name in namespace.executors if _is_low_beside_its_means(soft, name)}
    candidates.update(vanished.executors)
    if candidates:
        for pool in by_pool(soft.roster.refreshed(namespace).executors.values()).values():
            yield from _observe_pool(namespace, soft, pool, candidates, now)
    vanished.confirmed = frozenset(
        name for name, state in vanished.executors.items() if now - state.since >= CONFIRM_S
    )


def _is_low_beside_its_means(soft: SoftState, executor: str) -> bool:
    """Compare its recent load with the means of its shards. This spares most passes the count."""
    recent = soft.loads.recent(executor)
    if recent is None:
        return False
    return recent.total < LOW_RATIO * (recent.total - soft.loads.shift(executor).excess)


def _observe_pool(
    namespace: NamespaceState,
    soft: SoftState,
    pool: Sequence[PlanExecutor],
    candidates: set[str],
    now: float,
) -> Incremental[None]:
    states = soft.vanished.executors
    used = {
        one.name: recent.total / one.capacity
        for one in pool
        if namespace.owned(one.name) and (recent := soft.loads.recent(one.name))
    }
    if candidates.isdisjoint(used):
        return
    peers = _measure_peers(soft, {name: used[name] for name in used if name not in states})
    yield len(pool) * EXECUTOR_WORK + PEERS_MAX * REPORT_SAMPLE_MAX
    for name in sorted(candidates.intersection(used)):
        if name in states:
            yield from _follow_shards(namespace, soft, name, peers)
            expected = _expected_for_return(soft, name, used[name], peers)
            yield from _end_if_over(namespace, soft, name, expected, now)
        elif (
            _are_shards_light_beside_peers(soft, name, peers)
            and _missing_shards(soft, name, {}, peers) > MISSING_BY_CHANCE
        ):
            states[name] = VanishedLoad(since=now)
            yield from _follow_shards(namespace, soft, name, peers)
        yield min(REPORT_SAMPLE_MAX, len(namespace.owned(name)))


def _are_shards_light_beside_peers(soft: SoftState, executor: str, peers: _Peers) -> bool:
    """A slow host that has recovered has little load because it has few shards, not light ones."""
    loads = [load for _, load in soft.loads.report_sample(executor)]
    return fsum(loads) < LOW_RATIO * peers.shard_load * len(loads)


def _measure_peers(soft: SoftState, used: Mapping[str, float]) -> _Peers:
    usual = sorted(used.values())[len(used) // 2] if used else 0.0
    names = sorted(used)[:PEERS_MAX]
    shards = [shard for name in names for shard in _loads_and_means(soft, name, {})]
    shard_load = fsum(mean for _, mean in shards) / max(1, len(shards))
    active, counted = _count_active(shards, shard_load)
    return _Peers(usual, shard_load, active / max(1, counted))


def _loads_and_means(
    soft: SoftState, executor: str, former: Mapping[str, float]
) -> list[tuple[float, float]]:
    return [
        (load, former.get(key, soft.loads.smoothed(key) or 0.0))
        for key, load in soft.loads.report_sample(executor)
    ]


def _count_active(shards: Sequence[tuple[float, float]], shard_load: float) -> tuple[int, int]:
    """Return the numbers of active and of counted shards."""
    idle_load = IDLE_TO_PEER_SHARD_RATIO * shard_load
    counted = [(load, mean) for load, mean in shards if mean > idle_load]
    return sum(load >= LOW_RATIO * mean for load, mean in counted), len(counted)


def _missing_shards(
    soft: SoftState, executor: str, former: Mapping[str, float], peers: _Peers
) -> float:
    """How many active shards the executor lacks, if it lacks most of them; otherwise 0."""
    active, counted = _count_active(_loads_and_means(soft, executor, former), peers.shard_load)
    expected = peers.active_ratio * counted
    return expected - active if active < LOW_RATIO * expected else 0.0


def _follow_shards(
    namespace: NamespaceState, soft: SoftState, executor: str, peers: _Peers
) -> Incremental[None]:
    """Record the means of the shards that have arrived, and restore those of the departed."""
    state, loads = soft.vanished.executors[executor], soft.loads
    if state.revision == namespace.assignments_revision(executor):
        return
    state.revision = namespace.assignments_revision(executor)
    departed, former = state.former.copy(), dict[str, float]()
    for key in [*namespace.owned(executor)]:
        if key in departed:
            former[key] = departed.pop(key)
        elif loads.measured_s(key) < SAMPLE_S:
            former[key] = peers.shard_load  # a new shard, which no peer has ever measured
        else:
            former[key] = loads.smoothed(key) or 0.0
        yield 2
    state.former, state.former_total = former, fsum(former.values())
    state.former_rest = state.former_total - max(former.values(), default=0.0)
    yield from _restore_means(soft, executor, departed)


def _expected_for_return(soft: SoftState, executor: str, used: float, peers: _Peers) -> _Peers:
    """Expect all of its shards to be active while its load is still low.

    Otherwise the state would end by chance, whenever few of the peers' shards are.
    """
    former_load = soft.vanished.executors[executor].former_rest
    is_low_beside_former_load = soft.loads.latest(executor) < LOW_RATIO * former_load
    is_low_beside_peers = used < LOW_RATIO * peers.utilisation
    is_low = is_low_beside_former_load and is_low_beside_peers
    return peers._replace(active_ratio=1.0) if is_low else peers


def _end_if_over(
    namespace: NamespaceState, soft: SoftState, executor: str, peers: _Peers, now: float
) -> Incremental[None]:
    states = soft.vanished.executors
    state = states[executor]
    if executor not in namespace.executors:  # it left during this pass
        return
    has_timed_out = now - state.since >= WITHOUT_CAPACITY_S
    if executor in soft.overloads.full or not _missing_shards(soft, executor, state.former, peers):
        yield from _restore_means(soft, executor, state.former)
        del states[executor]
    elif has_timed_out and not has_known_capacity(namespace, soft, executor):
        soft.loads.adopt_sample(executor)  # or the same loss would be found again
        del states[executor]


def _restore_means(
    soft: SoftState, executor: str, former: Mapping[str, float]
) -> Incremental[None]:
    keys = [*former]
    for start in range(0, len(keys), _BATCH_SHARDS):
        batch = {key: former[key] for key in keys[start : start + _BATCH_SHARDS]}
        soft.loads.raise_means(executor, batch)
        yield 4 * len(batch)
