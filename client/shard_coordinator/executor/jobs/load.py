"""Estimates the load that a shard's jobs put on their executor."""

from typing import Final

from shard_coordinator.executor.components import Components
from shard_coordinator.executor.jobs.tenants import Tenant

_LOAD_MIN: Final = 0.001  # lighter shards count as equal, so that noise moves none


class JobLoad:
    """Keeps the shards' load meters up to date."""

    def __init__(self, components: Components, slots: int) -> None:
        self._held, self._recorded = components.runner.held, components.heartbeats.monitor.recorded
        self.slots: Final = slots

    def estimate(self, tenant: Tenant) -> None:
        """Follow a change of a shard's schedules, or of the durations of its runs."""
        slots = sum(job.load for job in tenant.jobs)
        cores = 0.0 if self._recorded is None else self._recorded.capacity * slots / self.slots
        tenant.run.state.meter.set_jobs(max(_LOAD_MIN, slots), cores)
        self._held.note_run(tenant.run)
