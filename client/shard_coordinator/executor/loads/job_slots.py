"""Makes the slots for scheduled jobs the capacity of an executor that declares none.

The load of jobs is in slots, so the default capacity of 1 would make one running job a full worker.
But capacities are also weights. Beside a worker that has that default, ten slots would
attract ten times the shards. And slots say nothing about a load in the user's own unit.

So the slots count only while they do for the whole namespace. Executors for which they can count
send a `busy_ratio`, and the leader responds with `wants_cpu_loads` while any other sends none.
"""

import math
from typing import Final

from msgspec import UNSET, UnsetType

from shard_coordinator.executor.shards.held import HeldShards
from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY, HeartbeatAnswer


class JobSlots:
    """The capacity of an executor with jobs, and without `capacity`, `recorder` or `loads`."""

    def __init__(self, count: int, held: HeldShards) -> None:
        self.count: Final = count
        self._held: Final = held
        self._do_peers_differ = False
        self._term, self._leader_knows_at = 0, -math.inf

    @property
    def is_capacity(self) -> bool:
        """Whether the slots are reported as the capacity."""
        return not (self._do_peers_differ or self._held.has_measured_loads)

    @property
    def capacity(self) -> float:
        """The capacity to report."""
        return float(self.count) if self.is_capacity else UNDECLARED_CAPACITY

    def busy_ratio(self) -> float | UnsetType:
        """Return the mean share of the slots that is in use. A burst does not change it."""
        if self._held.has_measured_loads:
            return UNSET
        return min(1.0, self._held.estimated_load / self.count)

    def follow(self, response: HeartbeatAnswer, now: float) -> bool:
        """Take note of a heartbeat's response. Return whether the capacity has changed."""
        was_capacity = self.is_capacity
        if self._term not in (0, response.term):  # a new leader has not heard from all peers yet
            self._leader_knows_at = now + response.lease_ttl_s
        self._term = response.term
        # The flag is named for what a `LoadRecorder` does about such a peer.
        has_peer_without_ratio = response.wants_cpu_loads
        if has_peer_without_ratio or now >= self._leader_knows_at:
            self._do_peers_differ = has_peer_without_ratio
        return self.is_capacity != was_capacity
