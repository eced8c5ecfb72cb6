"""Estimates the load that a shard's jobs put on their executor.

It is a job's usual duration divided by its period, so that a burst of runs does not look like a
change of load. The record has the duration, so the next owner reports the same. A run counts as
backlog only after a tenth of its period, and retries count as neither, or an outage would move
shards.
"""

from collections.abc import Iterable
from typing import Final

from shard_coordinator.executor.components import Components
from shard_coordinator.executor.jobs.tenants import Tenant
from shard_coordinator.executor.loads.job_slots import JobSlots
from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY

_LOAD_MIN: Final = 0.001  # lighter shards count as equal, so that noise moves none
# That would let 10,000 idle shards fill ten slots. With the slots as the capacity, the leader
# ignores the noise of a nearly idle executor anyway.
_SLOTS_MIN: Final = 0.00001


class JobLoad:
    """Keeps the shards' load meters up to date."""

    def __init__(self, components: Components, slots: int, capacity: float) -> None:
        self._held, self._recorded = components.runner.held, components.heartbeats.monitor.recorded
        self.slots: Final = slots
        has_own_loads = self._recorded is not None or components.loads.has_callback
        has_default = capacity is UNDECLARED_CAPACITY and not has_own_loads
        self.default_capacity: Final = JobSlots(slots, self._held) if has_default else None
        self._least = _LOAD_MIN

    def follow_capacity(self, tenants: Iterable[Tenant]) -> None:
        """Estimate all loads again if the slots have become the capacity, or ceased to be."""
        slots = self.default_capacity
        least = _SLOTS_MIN if slots is not None and slots.is_capacity else _LOAD_MIN
        if least != self._least:
            self._least = least
            for tenant in tenants:
                self.estimate(tenant)

    def estimate(self, tenant: Tenant) -> None:
        """Follow a change of a shard's schedules, or of the durations of its runs."""
        slots = sum(job.load for job in tenant.jobs)
        cores = 0.0 if self._recorded is None else self._recorded.capacity * slots / self.slots
        tenant.run.state.meter.set_jobs(max(self._least, slots), cores)
        self._held.note_run(tenant.run)
