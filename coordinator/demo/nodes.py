"""Runs coordinator nodes as loopback processes for the demo, benchmarks and system tests."""

import asyncio
import contextlib
import os
import ssl
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from coordinator.demo.ports import free_ports
from coordinator.demo.processes import Processes

READY_S: Final = 60.0
"""Startup takes 0.5 s and an election 1 s, or up to ten times that on a busy machine."""
POLL_S: Final = 0.02
REQUEST_TIMEOUT_S: Final = 0.5
"""A healthy node responds in milliseconds. Requests to a stalled node are retried."""


class NodeView(msgspec.Struct, frozen=True):
    """One node as another sees it."""

    node: str
    role: str = ""


class ClusterView(msgspec.Struct, frozen=True):
    """The cluster as one node sees it."""

    node: str = ""
    cluster_id: str | None = None
    leader: str | None = None
    term: int = 0
    applied_index: int = 0
    snapshot_index: int = 0
    storage: str = ""
    digest: str | None = None
    nodes: list[NodeView] = []

    def role_of(self, name: str) -> str:
        """Return a member's role as this node sees it."""
        return next((seen.role for seen in self.nodes if seen.node == name), "")


class LocalNodes:
    """The nodes of one cluster; their processes belong to `processes`."""

    def __init__(self, folder: Path, processes: Processes, size: int = 3) -> None:
        addresses = (f"127.0.0.1:{port}" for port in free_ports(2 * size))
        self.raft_addresses = {f"n{number + 1}": next(addresses) for number in range(size)}
        self.api_urls = {name: f"http://{next(addresses)}" for name in self.raft_addresses}
        # -P keeps modules in the user's working directory from shadowing installed ones.
        self.program: Sequence[str] = ("-P", "-m", "coordinator")
        self._folder = folder
        self._processes = processes
        self._session: aiohttp.ClientSession | None = None

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The SSL context that trusts the API; None without TLS."""
        return None

    @property
    def headers(self) -> dict[str, str]:
        """The headers that requests to this cluster need."""
        return {}

    @property
    def names(self) -> list[str]:
        """The member names."""
        return list(self.api_urls)

    @property
    def urls(self) -> list[str]:
        """The members' API URLs."""
        return list(self.api_urls.values())

    @property
    def running(self) -> list[str]:
        """The members that were started and have not been stopped through this object."""
        return [name for name in self.api_urls if name in self._processes.running]

    def write_config(self, name: str) -> Path:
        """Write a node's settings file and return its path."""
        peers = ", ".join(f'{peer} = "{address}"' for peer, address in self.raft_addresses.items())
        path = self._folder / f"{name}.toml"
        path.write_text(f'[node]\nname = "{name}"\npeers = {{ {peers} }}\n{self._sections(name)}')
        return path

    def _sections(self, name: str) -> str:
        """Return the settings that follow `[node]`."""
        bind = self.api_urls[name].removeprefix("http://")
        return f'[api]\nbind = "{bind}"\n[storage]\ndir = ""\n'

    async def start(self, name: str, *options: str) -> None:
        """Start one node; `wait_until_ready` waits for it."""
        argv = [sys.executable, *self.program, "--config", str(self.write_config(name)), *options]
        # Environment overrides are meant for the user's own nodes, so drop them.
        foreign = [key for key in os.environ if key.startswith("SHARD_COORDINATOR__")]
        await self._processes.start(name, argv, without=foreign)

    async def start_all(self) -> None:
        """Start every node and wait until all are ready."""
        for name in self.names:
            await self.start(name)
        await self.wait_until_ready(self.names)

    async def kill(self, name: str) -> None:
        """Kill a node to simulate a crash."""
        await self._processes.kill(name)

    async def terminate(self, name: str) -> int:
        """Stop a node gracefully and return its exit status."""
        return await self._processes.terminate(name)

    async def cluster_view(self, name: str, query: str = "") -> ClusterView | None:
        """Return this node's view of the cluster, or None if it does not respond."""
        with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError, msgspec.MsgspecError):
            status, body = await self.request(
                "GET", f"{self.api_urls[name]}/v1/cluster{query}", timeout_s=REQUEST_TIMEOUT_S
            )
            if status == 200:
                return msgspec.json.decode(body, type=ClusterView)
        return None

    async def request(
        self, method: str, url: str, *, body: object = None, timeout_s: float
    ) -> tuple[int, bytes]:
        """Send one request without retry or failover. aiohttp errors propagate."""
        if self._session is None:
            connector = aiohttp.TCPConnector(ssl=self.tls or True)
            self._session = aiohttp.ClientSession(connector=connector)
        async with self._session.request(
            method,
            url,
            data=None if body is None else msgspec.json.encode(body),
            headers=self.headers | ({} if body is None else {"Content-Type": "application/json"}),
            timeout=aiohttp.ClientTimeout(total=timeout_s),
        ) as response:
            return response.status, await response.read()

    async def close_connections(self) -> None:
        """Release connections; the processes end with `Processes`."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def is_ready(self, name: str) -> bool:
        """Return whether a node reports that it is ready."""
        with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
            status, _ = await self.request(
                "GET", f"{self.api_urls[name]}/readyz", timeout_s=REQUEST_TIMEOUT_S
            )
            return status == 200
        return False

    async def wait_until_ready(self, names: Sequence[str], timeout_s: float = READY_S) -> float:
        """Wait until these nodes are ready and return the elapsed seconds."""
        began = time.monotonic()
        waiting = list(names)
        while waiting:
            if time.monotonic() - began > timeout_s:
                raise TimeoutError(f"not ready within {timeout_s:g} s: {', '.join(waiting)}")
            responses = await asyncio.gather(*[self.is_ready(name) for name in waiting])
            for name, is_ready in zip(list(waiting), responses, strict=True):
                if name not in self.running:
                    raise RuntimeError(f"{name} was stopped before it became ready")
                if is_ready:
                    waiting.remove(name)
            if waiting:
                await asyncio.sleep(POLL_S)
        return time.monotonic() - began

    async def wait_for_leader(self, timeout_s: float = READY_S) -> str:
        """Return the node that reports itself as leader."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            for name in self.running:
                with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
                    status, _ = await self.request(
                        "GET", f"{self.api_urls[name]}/leader", timeout_s=REQUEST_TIMEOUT_S
                    )
                    if status == 200:
                        return name
            await asyncio.sleep(POLL_S)
        raise TimeoutError(f"no leader within {timeout_s:g} s")

    async def create_namespace_with_retries(
        self, namespace: str, timeout_s: float = READY_S
    ) -> float:
        """Create an empty namespace, trying each running node in turn. Return the seconds taken.

        This shows when the cluster accepts writes. The request is idempotent, so retries are safe.
        """
        began = time.monotonic()
        number = 0
        while time.monotonic() - began < timeout_s:
            running = self.running
            name = running[number % len(running)]
            number += 1
            with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
                status, _ = await self.request(
                    "PUT",
                    f"{self.api_urls[name]}/v1/namespaces/{namespace}",
                    body={"kind": "open"},
                    timeout_s=REQUEST_TIMEOUT_S,
                )
                if status in {200, 201}:
                    return time.monotonic() - began
            await asyncio.sleep(POLL_S)
        raise TimeoutError(f"no write within {timeout_s:g} s")
