"""Real coordinator nodes that run in the test's process and listen on loopback.

Tests of the kit and of the ASGI middleware use them when they need a coordinator with real HTTP.
"""

import asyncio
import contextlib
from typing import Any

import pytest_asyncio

from coordinator.config.settings import ApiSettings, NodeSettings, Settings
from coordinator.node import Node
from shard_coordinator import Operator
from shard_coordinator.errors import ShardCoordinatorError
from tests.claim_window import close_claim_window
from tests.clock import LateClock, StallFreeClock
from tests.ports import free_port
from tests.waiting import until

NAMESPACE = "jobs"
# An executor counts as silent after half a lease, so the lease outlasts the pauses of a busy
# machine. Shards are assigned without waiting for more executors, never move for balance, and have
# 1 s to stop.
TEST_POLICY = {
    "lease_ttl_s": 20.0,
    "heartbeat_interval_s": 0.2,
    "initial_hold_s": 0.0,
    "balancer": {"mode": "off"},
    "handoff": {"release_timeout_s": 1.0},
}
# For tests in which a lease must expire, preferably on virtual time.
SHORT_LEASE_POLICY = {**TEST_POLICY, "lease_ttl_s": 1.5}


class InProcessCluster:
    """Nodes named "n1", "n2" and so on, which keep their state in memory."""

    def __init__(self, node_count: int) -> None:
        names = [f"n{number}" for number in range(1, node_count + 1)]
        peers = {name: f"127.0.0.1:{free_port()}" for name in names}
        self.nodes: dict[str, Node] = {}
        self.urls: dict[str, str] = {}
        # Otherwise a pause of this process on a busy machine could cause an election.
        self._clock = StallFreeClock() if node_count > 1 else LateClock()
        for name in names:
            bind = f"127.0.0.1:{free_port()}"
            settings = Settings(
                node=NodeSettings(name=name, peers=peers), api=ApiSettings(bind=bind)
            )
            self.nodes[name] = Node(settings, clock=self._clock)
            self.urls[name] = f"http://{bind}"

    @property
    def endpoints(self) -> list[str]:
        return list(self.urls.values())

    async def start(self, namespace: str = NAMESPACE) -> None:
        """Start the nodes, and create an open namespace as soon as they have a leader."""
        await asyncio.gather(*(node.start() for node in self.nodes.values()))
        if isinstance(self._clock, LateClock):
            self._clock.catch_up()
        await until(lambda: any(node.leader.is_leading for node in self.nodes.values()))
        async with Operator(self.endpoints) as operator, asyncio.timeout(20):
            while True:
                with contextlib.suppress(ShardCoordinatorError):
                    await operator.create_namespace(namespace, policy=SHORT_LEASE_POLICY)
                    break
                await asyncio.sleep(0.05)
        await self.close_claim_window(namespace)

    async def close_claim_window(self, namespace: str) -> None:
        """Skip the claim window, because a test namespace has no previous owners."""
        await close_claim_window(self.nodes.values(), namespace)

    async def stop(self, *names: str) -> None:
        """Stop the named nodes, or all of them."""
        for name in names or tuple(self.nodes):
            node = self.nodes.pop(name)
            self.urls.pop(name)
            await node.stop()


def session_loop_fixture(**options: Any) -> Any:
    """Declare an async fixture on the session's event loop, for use with a session-wide cluster."""
    return pytest_asyncio.fixture(loop_scope="session", **options)
