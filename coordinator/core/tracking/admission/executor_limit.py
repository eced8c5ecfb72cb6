"""Refuses new executors when the leader could not keep up with their heartbeats.

The leader divides the time for which it was busy by the heartbeats that it served. That gives the
rate that it could serve on this machine, including the polls and planning that come with a fleet.

An executor whose lease has expired costs nothing, and is not counted even if a mass failure keeps
it registered. One that is only late counts, because an overloaded leader may be the cause.

The limit is a predicted rate, because thousands can join before saturation shows. The highest
recent estimate applies, because a stall or a failover is not the cost at rest. A small fleet is
always admitted, because fixed costs make its heartbeats look expensive.
"""

from collections import Counter, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple

from coordinator.core.commands import Reason, Refused
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.admission.connection_budget import ConnectionBudget
from coordinator.core.tracking.heartbeat import Heartbeat

SMALL_FLEET = 2_000
"""A cluster always admits this many executors. Below it, bulk work distorts the estimate."""

BUSY_MAX: Final = 0.6
"""The fraction of its time that the leader may need at rest. Failovers and elections need more."""

SAMPLE_S: Final = 1.0
WINDOW_SAMPLES: Final = 5
"""An estimate spans this many samples, and so includes a balancing pass."""
MEMORY_S: Final = 120.0
"""The highest estimate of this period applies, so that a stall or bulk work refuses nobody."""

# These name the settings in configs/large-fleet.toml.
_MORE_CONNECTIONS: Final = (
    "for 10,000 executors set `limits.connections = 30000`, `limits.watch_waiters = 20000` and an"
    " open file limit of 32768"
)
_FEWER_REQUESTS: Final = (
    "accept a slower failover (for 10,000 executors set `heartbeat_interval_s = 15`,"
    " `lease_ttl_s = 45`, `handoff.release_timeout_s = 120` and `balancer.interval_s = 30`)"
)


class _Sample(NamedTuple):
    at: float
    busy_s: float
    heartbeats: int


class Admission:
    """One node's estimate of the fleet that it can lead."""

    def __init__(self) -> None:
        self.budget: ConnectionBudget | None = None
        self.heartbeats = 0
        """All heartbeats answered, including refused ones."""
        self._joining: Counter[str] = Counter()
        """By namespace, the admitted joins that are not committed yet."""
        self._expired: Mapping[str, set[str]] = {}
        """By namespace, the executors that had no lease at the last sample."""
        self._samples: deque[_Sample] = deque(maxlen=WINDOW_SAMPLES + 1)
        self._rates: deque[tuple[float, float]] = deque()
        """The time of each recent estimate, and the heartbeats per second that it allows."""

    def begin_term(self) -> None:
        """Forget the samples from before this node became the leader."""
        self._samples.clear()
        self._expired = {}

    def is_sample_due(self, now: float) -> bool:
        """Whether to call `record_sample`."""
        return not self._samples or now - self._samples[-1].at >= SAMPLE_S

    def record_sample(
        self, state: ClusterState, expired: Mapping[str, set[str]], busy_s: float, now: float
    ) -> None:
        """Add an estimate. `busy_s` is a running total.

        An estimate is never below the present fleet, so executors that end can be replaced.
        """
        self._expired = expired
        self._samples.append(_Sample(now, busy_s, self.heartbeats))
        first = self._samples[0]
        spent_s, served = busy_s - first.busy_s, self.heartbeats - first.heartbeats
        rate = BUSY_MAX * served / spent_s if spent_s > 0.0 else 0.0
        self._rates.append((now, max(rate, self._demand(state, Counter())[1])))
        while self._rates[0][0] < now - MEMORY_S:
            self._rates.popleft()

    @contextmanager
    def committing(self, namespace: str) -> Iterator[None]:
        """Count an admitted executor while its join is being committed."""
        self._joining += Counter([namespace])
        try:
            yield
        finally:
            self._joining -= Counter([namespace])

    def refusal(
        self, state: ClusterState, namespace: NamespaceState, heartbeat: Heartbeat
    ) -> Refused | None:
        """Return the refusal of a join, or None if it is admitted."""
        executors, rate = self._demand(state, self._joining + Counter([namespace.info.name]))
        if executors <= SMALL_FLEET:
            return None
        if self.budget is not None and not self.budget.fits_fleet(executors):
            why = f"its {self.budget.total} connections; {_MORE_CONNECTIONS}"
        elif rate > max((allowed for _, allowed in self._rates), default=0.0):
            why = f"its CPU time; give it a faster core, {_FEWER_REQUESTS}"
        else:
            return None
        if _is_returning(namespace, heartbeat):
            return None
        return Refused(
            Reason.CLUSTER_FULL,
            f"the cluster admits no new executor: with {executors - 1}, the leader is short of"
            f" {why}, or move namespaces to another cluster",
        )

    def _demand(self, state: ClusterState, joining: Counter[str]) -> tuple[int, float]:
        """The number of live executors in all namespaces, and their heartbeats per second."""
        executors, rate = 0, 0.0
        for name, namespace in state.namespaces.items():
            count = len(namespace.executors) + joining[name]
            if name in self._expired:
                count -= len(namespace.executors.keys() & self._expired[name])
            executors += count
            rate += count / namespace.info.policy.heartbeat_interval_s
        return executors, rate


def _is_returning(namespace: NamespaceState, heartbeat: Heartbeat) -> bool:
    """Whether the executor claims shards, or has had a lease under this name."""
    name = heartbeat.executor
    return (
        not heartbeat.body.joining
        or bool(heartbeat.body.last_held)
        or name in namespace.executors
        or name in namespace.reservations
        or any(closed == name for closed, _ in namespace.closed)
    )
