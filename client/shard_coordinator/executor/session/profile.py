"""The fields of an executor's heartbeats that are constant once it has joined."""

import os
import re
import secrets
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field

from shard_coordinator.protocol import UNDECLARED_CAPACITY


@dataclass(slots=True)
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


def unique_name() -> str:
    """Return HOST-PID-RANDOM.

    The random part separates executors in one process, and containers with equal hostnames and
    process IDs. If two had one name, the later would end the earlier.
    """
    host = re.sub(r"[^A-Za-z0-9]+", "-", socket.gethostname().partition(".")[0]).strip("-")
    return f"{host[:63] or 'executor'}-{os.getpid()}-{secrets.token_hex(4)}"
