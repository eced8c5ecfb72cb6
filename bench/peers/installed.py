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
POLL_S: Final = 0.05


def unavailable_peers() -> dict[str, str]:
    """The peers that cannot be measured here, and why."""
    result = {}
    reason = etcd.unavailable_reason()
    if reason is not None:
        result["etcd_http"] = result["etcd_grpc"] = reason
    elif importlib.util.find_spec("grpc") is None:
        result["etcd_grpc"] = "grpcio is not installed (extra `bench`)"
    if shutil.which("redis-server") is None:
        result["redis"] = "redis-server is not installed (Debian: redis-server)"
    return result


def names() -> dict[str, str]:
    """Return each peer's label, with its version and durability."""
    result = {}
    if etcd.unavailable_reason() is None:
        label = f"etcd {etcd.version_of(_version(['etcd', '--version']))}, three nodes"
        result["etcd_http"] = f"{label}, synced to disk, v3 JSON gateway"
        result["etcd_grpc"] = f"{label}, synced to disk, gRPC"
    if "redis" not in unavailable_peers():
        version = _version(["redis-server", "--version"]).partition("v=")[2].split(" ", 1)[0]
        result["redis"] = f"Redis {version}, one process, no persistence"
    return result


def _version(argv: list[str]) -> str:
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout


async def start_redis(folder: Path, processes: Processes) -> int:
    """Start one Redis without persistence and return its port."""
    (port,) = free_ports(1)
    program = shutil.which("redis-server") or "redis-server"
    argv = [program, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    await processes.start("redis", [*argv, "--appendonly", "no", "--dir", str(folder)])
    await _wait_for_port(port)
    return port


async def _wait_for_port(port: int) -> None:
    async with asyncio.timeout(READY_S):
        while True:
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
            except OSError:
                await asyncio.sleep(POLL_S)
                continue
            writer.close()
            return
