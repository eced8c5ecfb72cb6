"""The fields of an executor's heartbeats that are constant once it has joined."""

import os
import re
import secrets
import socket
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY

_VALID_HOST: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]*")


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
    call_address: str = ""


def default_host() -> str:
    """Return the hostname in a form that the nodes accept as a host, and as the start of a name."""
    name = socket.gethostname()
    if _VALID_HOST.fullmatch(name):
        return name
    # The checksum keeps machines apart whose names differ only in the removed characters.
    words = re.findall(r"[A-Za-z0-9]+", name)
    return f"{'-'.join(words)[:40] or 'host'}-{zlib.crc32(os.fsencode(name)):08x}"


def unique_name() -> str:
    """Return HOST-PID-RANDOM.

    The random part separates executors in one process, and containers with equal hostnames and
    process IDs. If two had one name, the later would end the earlier.
    """
    host = re.sub(r"[^A-Za-z0-9]+", "-", socket.gethostname().partition(".")[0]).strip("-")
    return f"{host[:63] or 'executor'}-{os.getpid()}-{secrets.token_hex(4)}"
