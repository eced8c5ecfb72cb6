"""Manages nodes and HTTP-serving executor processes for the tests of rolling restarts.

Each executor runs `http_executor.py`, which serves a test's requests for its shards as a user's
service would. The router records every change of owner, so that a test can count the moves that a
restart caused.
"""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from shard_coordinator import Operator, Router, ShardCoordinatorError
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.system.http_executor import ExecutorSettings
from tests.waiting import until

NAMESPACE: Final = "served"
STARTUP_TIMEOUT_S: Final = 20.0
"""A dozen interpreters start in about five seconds on two cores."""


class HttpFleet:
    """Executors that serve HTTP requests, with their coordinator nodes and a router."""

    def __init__(
        self,
        processes: Processes,
        nodes: Nodes,
        *,
        executors: int,
        keys: Sequence[str],
        executor_settings: Mapping[str, Any],
    ) -> None:
        """`executor_settings` are the fields of `ExecutorSettings` that all executors share."""
        self.processes = processes
        self.nodes = nodes
        self.executor_names = [f"executor-{number:02}" for number in range(executors)]
        self.keys = list(keys)
        self.operator = Operator(nodes.urls)
        self.router = Router(nodes.urls, namespace=NAMESPACE, on_change=self._record_owners)
        self.owner_history: dict[str, list[str]] = {key: [] for key in self.keys}
        """Each shard's successive owners in the routing table."""
        self._executor_settings = executor_settings

    @contextlib.asynccontextmanager
    async def started(self, policy: Mapping[str, Any]) -> AsyncIterator[None]:
        """Start all processes and wait until every shard is owned."""
        try:
            await self.nodes.start_all()
            await self.operator.create_namespace(NAMESPACE, kind="open", policy=policy)
            for name in self.executor_names:
                await self.start_executor(name)
            await self.wait_until_joined(self.executor_names)
            await self.operator.declare_shards(NAMESPACE, self.keys)
            async with self.router:
                await until(lambda: all(self.owner_history.values()), STARTUP_TIMEOUT_S)
                yield
        finally:
            await self.operator.close()
            await self.nodes.close_connections()

    async def start_executor(self, name: str, **changes: Any) -> None:
        """Start an executor, overriding these fields of its settings."""
        settings = ExecutorSettings(
            name=name,
            host=f"host-of-{name}",
            urls=self.nodes.urls,
            namespace=NAMESPACE,
            **{**self._executor_settings, **changes},
        )
        argument = msgspec.json.encode(settings).decode()
        await self.processes.start(
            name, [sys.executable, "-m", "tests.system.http_executor", argument]
        )

    def _record_owners(self) -> None:
        for key, owner in self.router.owners().items():
            history = self.owner_history[key]
            if not history or history[-1] != owner.executor:
                history.append(owner.executor)

    @property
    def move_counts(self) -> dict[str, int]:
        """Count each shard's owner changes."""
        return {key: len(owners) - 1 for key, owners in self.owner_history.items()}

    async def wait_until_joined(self, names: Sequence[str]) -> None:
        """Wait until these executors are registered and accept shards. Raises TimeoutError."""
        async with asyncio.timeout(STARTUP_TIMEOUT_S):
            while True:
                with contextlib.suppress(ShardCoordinatorError):
                    views = await self.operator.executors(NAMESPACE)
                    if {view.executor for view in views if view.status == "active"} >= set(names):
                        return
                await asyncio.sleep(0.1)
