"""Manages nodes and HTTP-serving executor processes for the tests of rolling restarts."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from shard_coordinator import Operator, Router, ShardCoordinatorError
from shard_coordinator._support.clock import lease_now_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.system.http_executor import Task

NAMESPACE: Final = "served"
STARTUP_TIMEOUT_S: Final = 20.0
"""A dozen interpreters start in about five seconds on two cores."""
POLL_S: Final = 0.02


class HttpFleet:
    """Executors that serve calls, with their coordinator nodes and a router."""

    def __init__(
        self,
        folder: Path,
        processes: Processes,
        nodes: Nodes,
        *,
        executors: int,
        keys: Sequence[str],
        task: Task | None = None,
    ) -> None:
        """`task` holds the shared executor settings. Name and host are set per executor."""
        self.folder = folder
        self.processes = processes
        self.nodes = nodes
        self.names = [f"executor-{number:02}" for number in range(executors)]
        self.keys = list(keys)
        self.operator = Operator(nodes.urls)
        self.router = Router(nodes.urls, namespace=NAMESPACE, on_change=self._record_owners)
        self.owners: dict[str, list[str]] = {key: [] for key in self.keys}
        """Each shard's successive owners in the routing table."""
        self._task = task or Task(name="", host="", urls=nodes.urls, namespace=NAMESPACE)

    @contextlib.asynccontextmanager
    async def started(self, policy: Mapping[str, Any]) -> AsyncIterator[None]:
        """Start all processes and wait until every shard is owned."""
        try:
            await self.nodes.start_all()
            await self.operator.create_namespace(NAMESPACE, kind="open", policy=policy)
            for name in self.names:
                await self.start_executor(name)
            await self.until_joined(self.names)
            await self.operator.declare_shards(NAMESPACE, self.keys)
            async with self.router:
                await self.until(lambda: all(self.owners.values()), "every shard is owned")
                yield
        finally:
            await self.operator.close()
            await self.nodes.close_connections()

    async def start_executor(self, name: str, **changes: Any) -> None:
        """Start an executor, overriding these task fields."""
        task = msgspec.structs.replace(
            self._task, name=name, host=f"host-of-{name}", urls=self.nodes.urls, **changes
        )
        await self.processes.start(
            name,
            [
                sys.executable,
                "-m",
                "tests.system.http_executor",
                msgspec.json.encode(task).decode(),
            ],
        )

    def _record_owners(self) -> None:
        for key, owner in self.router.owners().items():
            if self.owners[key][-1:] != [owner.executor]:
                self.owners[key].append(owner.executor)

    @property
    def moves(self) -> dict[str, int]:
        """Count each shard's owner changes."""
        return {key: len(owners) - 1 for key, owners in self.owners.items()}

    async def until_joined(self, names: Sequence[str]) -> None:
        """Wait until these executors are registered and accept shards. Raises TimeoutError."""
        async with asyncio.timeout(STARTUP_TIMEOUT_S):
            while True:
                with contextlib.suppress(ShardCoordinatorError):
                    views = await self.operator.executors(NAMESPACE)
                    if {view.executor for view in views if view.status == "active"} >= set(names):
                        return
                await asyncio.sleep(0.1)

    async def until(
        self, condition: Callable[[], bool], what: str, timeout_s: float = STARTUP_TIMEOUT_S
    ) -> float:
        """Return the seconds until a condition holds. Raises a TimeoutError that names it."""
        began_at = lease_now_s()
        while not condition():
            if lease_now_s() - began_at > timeout_s:
                raise TimeoutError(f"timed out after {timeout_s:g} s waiting until: {what}")
            await asyncio.sleep(POLL_S)
        return lease_now_s() - began_at
