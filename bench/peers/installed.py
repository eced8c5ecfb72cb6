"""Detects and describes the installed peers, and starts Redis."""

import asyncio
import importlib.util
import shutil
import subprocess
from pathlib import Path
from typing import Final

from bench.peers import etcd
from tests.rig.processes import Processes, free_ports

READY_S: Final = 20.0
LOOK_S: Final = 0.05


def lacks() -> dict[str, str]:
    """The peers that cannot be measured here, and why."""
    found = {}
    why = etcd.lack()
    if why is not None:
        found["etcd_http"] = found["etcd_grpc"] = why
    elif importlib.util.find_spec("grpc") is None:
        found["etcd_grpc"] = "grpcio is not installed (extra `bench`)"
    if shutil.which("redis-server") is None:
        found["redis"] = "redis-server is not installed (Debian: redis-server)"
    return found


def names() -> dict[str, str]:
    """Return each peer's label, with its version and durability."""
    found = {}
    if etcd.lack() is None:
        told = f"etcd {etcd.version_of(_version(['etcd', '--version']))}, three nodes"
        found["etcd_http"] = f"{told}, synced to disk, v3 JSON gateway"
        found["etcd_grpc"] = f"{told}, synced to disk, gRPC"
    if "redis" not in lacks():
        told = _version(["redis-server", "--version"]).partition("v=")[2].split(" ", 1)[0]
        found["redis"] = f"Redis {told}, one process, no persistence"
    return found


def _version(argv: list[str]) -> str:
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout


async def start_redis(folder: Path, processes: Processes) -> int:
    """Start one Redis without persistence and return its port."""
    (port,) = free_ports(1)
    program = shutil.which("redis-server") or "redis-server"
    argv = [program, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    await processes.start("redis", [*argv, "--appendonly", "no", "--dir", str(folder)])
    await _answers(port)
    return port


async def _answers(port: int) -> None:
    async with asyncio.timeout(READY_S):
        while True:
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
            except OSError:
                await asyncio.sleep(LOOK_S)
                continue
            writer.close()
            return
