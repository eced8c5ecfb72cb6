"""Sends Redis the equivalent of executor heartbeats, to compare its cost with the coordinator's.

Redis runs as one process without persistence.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from bench.baselines.installed import REDIS
from tests.ports import free_ports
from tests.rig.processes import Processes
from tests.rig.web_servers import wait_for_port

LEASE_S: Final = 600
"""Long enough that no lease expires during the benchmark."""


@contextlib.asynccontextmanager
async def running_server(folder: Path) -> AsyncIterator[tuple[int, list[int]]]:
    """Yield the server's port and process ids once it accepts connections."""
    (port,) = free_ports(1)
    argv = [REDIS.path, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
    async with Processes(folder) as processes:
        await processes.start("redis", [*argv, "--save", "", "--appendonly", "no"])
        await wait_for_port(port)
        yield port, processes.pids


class Executor:
    """An executor whose lease is an expiring Redis key, and whose loads are a Redis hash."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        name: str,
        loads: dict[str, float],
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._renewal = encode_command("SET", f"alive:{name}", "1", "EX", str(LEASE_S))
        keys_and_loads = []  # alternating, as HSET takes them
        for key, load in loads.items():
            keys_and_loads += [key, str(load)]
        self._report = encode_command("HSET", f"loads:{name}", *keys_and_loads)

    async def heartbeat(self, *, has_report: bool) -> bool:
        """Send the renewal and the loads in one round trip. Return whether both succeeded."""
        commands = [self._renewal, self._report] if has_report else [self._renewal]
        self._writer.write(b"".join(commands))
        replies = [await self._reader.readline() for _ in commands]
        # A status reply starts with `+`, an integer with `:` and an error with `-`.
        return all(reply.startswith((b"+", b":")) for reply in replies)


def encode_command(*words: str) -> bytes:
    """Encode a command of ASCII words in Redis's protocol."""
    strings = "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
    return f"*{len(words)}\r\n{strings}".encode("ascii")
