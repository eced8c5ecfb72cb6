"""Builds the `Shard` handle that callbacks receive, for tests that need one but no executor."""

from dataclasses import dataclass
from typing import NamedTuple

from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import HandleState, Shard


@dataclass
class ManualClock:
    """A clock that moves only when the test sets `now`."""

    now: float = 0.0

    def __call__(self) -> float:
        return self.now


class RunningShard(NamedTuple):
    shard: Shard
    state: HandleState  # what the executor changes as the shard starts and stops
    clock: ManualClock


def running_shard(*, epoch: int = 5, lease_ttl_s: float = 10.0) -> RunningShard:
    """Return shard "a" of the namespace "jobs", with a lease that began at time 0."""
    clock, lease = ManualClock(), Lease()
    lease.renew(sent_at=0.0, ttl_s=lease_ttl_s, interval_s=2.0)
    state = HandleState(key="a", epoch=epoch, lease=lease, now=0.0)
    state.is_granted = True  # as from the beginning of its start until its stop begins
    return RunningShard(Shard("jobs", state, clock), state, clock)
