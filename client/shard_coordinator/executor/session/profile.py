"""The constant fields of an executor's heartbeats."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from shard_coordinator.protocol import UNDECLARED_CAPACITY


@dataclass(frozen=True, slots=True)
class ExecutorProfile:
    """An executor's name, location and capacity."""

    namespace: str
    name: str
    host: str = ""
    address: str = ""
    zone: str = ""
    capacity: float = UNDECLARED_CAPACITY
    version: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    max_shards: int | None = None
    max_memory: int | None = None
