"""The options of the fleet on which an incident is played."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

SYSTEMD: Final = (1.0,)
KUBERNETES: Final = (0.0, 10.0, 20.0, 40.0, 80.0, 160.0, 300.0)


@dataclass(frozen=True, slots=True)
class Setup:
    """A *slot* is the place of one worker, which its successive processes fill."""

    seed: int = 0
    duration_s: float = 600.0
    """The time that is measured, from the start of the incident."""
    workers: int = 4
    workers_per_host: int = 1
    """Consecutive slots share a host."""
    tenants_each: int = 6
    """The tenants for each worker of capacity 1."""
    names: Literal["default", "fixed"] = "default"
    """By default, each process has a new name."""
    states_version: bool = False
    """Whether workers pass their release as `version`."""
    has_lock: bool = True
    """Whether a host's lock files outlast a crash. If not, a crash waits for the lease."""
    restart_delays_s: tuple[float, ...] = SYSTEMD
    """The supervisor's delay after each crash in a slot. The last one repeats."""
    use: float | None = None
    """The share of the declared capacity that the tenants need. With None, workers declare no
    capacity, report no load, and have room for any number of tenants."""
    capacities: tuple[float, ...] = (1.0,)
    """By slot, repeated as needed. They are declared only with `use`."""
    pools: tuple[str, ...] = ("",)
    """By slot, repeated as needed. An empty name is the default pool."""
    max_shards: int | None = None
    timeout_s: float | None = None
    """After this long, a call that hangs raises."""
    policy: Mapping[str, object] = field(default_factory=dict)
    """Changes to the default policy."""

    @property
    def tenants(self) -> list[str]:
        return [key for slot in range(self.workers) for key in self.hashed_tenants(slot)]

    @property
    def tenant_load(self) -> float:
        return (self.use or 0.0) / self.tenants_each

    def host(self, slot: int) -> str:
        return f"h{slot // self.workers_per_host}"

    def capacity(self, slot: int) -> float:
        return self.capacities[slot % len(self.capacities)]

    def pool(self, slot: int) -> str:
        return self.pools[slot % len(self.pools)]

    def hashed_tenants(self, slot: int) -> list[str]:
        """Return the slot's tenants under a perfect hash, which respects capacities and pools."""
        if slot >= self.workers:
            return []
        count = round(self.tenants_each * self.capacity(slot))
        prefix = self.pool(slot) or "tenant"
        return [f"{prefix}-{slot}-{number}" for number in range(count)]
