"""Fixtures for the kit's tests: real nodes on loopback, in the test's own process.

Most tests share one node (`cluster`), and each gets a `namespace` of its own on it.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from coordinator.config.settings import ApiSettings, NodeSettings, Settings
from coordinator.node import Node
from shard_coordinator import Operator
from shard_coordinator.errors import ShardCoordinatorError
from shard_coordinator.testing.virtual_time import VirtualTime
from tests.client.cli_run import run_shardctl
from tests.client.fleet import CallbackLog
from tests.clock import StallFreeClock
from tests.ports import free_port
from tests.windows import close_window

NAMESPACE = "jobs"
_NUMBERS = itertools.count(1)
# Short enough to expire within a test, and long enough for a busy machine.
POLICY = {
    "lease_ttl_s": 1.5,
    "heartbeat_interval_s": 0.2,
    "initial_hold_s": 0.0,
    "balancer": {"mode": "off"},
    "handoff": {"release_timeout_s": 1.0},
}


class Cluster:
    """Nodes by name, with their base URLs."""

    def __init__(self, count: int) -> None:
        names = [f"n{number}" for number in range(1, count + 1)]
        peers = {name: f"127.0.0.1:{free_port()}" for name in names}
        self.nodes: dict[str, Node] = {}
        self.urls: dict[str, str] = {}
        # Otherwise a pause of this process on a busy machine could cause an election.
        clock = StallFreeClock() if count > 1 else None
        for name in names:
            bind = f"127.0.0.1:{free_port()}"
            settings = Settings(
                node=NodeSettings(name=name, peers=peers), api=ApiSettings(bind=bind)
            )
            self.nodes[name] = Node(settings, clock=clock)
            self.urls[name] = f"http://{bind}"

    @property
    def endpoints(self) -> list[str]:
        return list(self.urls.values())

    async def start(self, namespace: str = NAMESPACE) -> None:
        """Start the nodes, and create an open namespace as soon as they have a leader."""
        await asyncio.gather(*(node.start() for node in self.nodes.values()))
        async with Operator(self.endpoints) as operator, asyncio.timeout(20):
            while True:
                with contextlib.suppress(ShardCoordinatorError):
                    await operator.create_namespace(namespace, policy=POLICY)
                    break
                await asyncio.sleep(0.05)
        await self.close_window(namespace)

    async def close_window(self, namespace: str) -> None:
        """Skip the claim window, because a test namespace has no previous owners."""
        await close_window(self.nodes.values(), namespace)

    async def stop(self, *names: str) -> None:
        """Stop the named nodes, or all of them."""
        for name in names or tuple(self.nodes):
            node = self.nodes.pop(name)
            self.urls.pop(name)
            await node.stop()


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch, tmp_path_factory):
    for name in ("ENDPOINTS", "NAMESPACE", "TOKEN_FILE", "TOKEN", "PROFILE"):
        monkeypatch.delenv(f"SHARDCTL_{name}", raising=False)
    # Ignore the developer's own shardctl profiles.
    monkeypatch.setenv("SHARDCTL_CONFIG_DIR", str(tmp_path_factory.getbasetemp() / "no-profiles"))


@pytest.fixture
async def virtual_time() -> AsyncIterator[VirtualTime]:
    """Run the test's event loop on virtual time."""
    clock = VirtualTime.shared(asyncio.get_running_loop(), limit_s=600.0)
    yield clock
    clock.give_back()


def node_fixture(**options: Any) -> Any:
    """Declare an async fixture on the session's event loop, where the shared node runs."""
    return pytest_asyncio.fixture(loop_scope="session", **options)


@node_fixture(scope="session")
async def cluster() -> AsyncIterator[Cluster]:
    """One node for all tests that need a real one; each takes a namespace of its own."""
    started = Cluster(1)
    await started.start()
    yield started
    await started.stop()


@pytest.fixture
async def three_nodes() -> AsyncIterator[Cluster]:
    """Three nodes for one test."""
    three = Cluster(3)
    await three.start()
    yield three
    await three.stop()


@node_fixture()
async def operator(cluster: Cluster) -> AsyncIterator[Operator]:
    async with Operator(cluster.endpoints) as client:
        yield client


@node_fixture()
async def namespace(cluster: Cluster, operator: Operator) -> AsyncIterator[str]:
    """An open namespace that no other test uses."""
    name = f"ns-{next(_NUMBERS)}"
    await operator.create_namespace(name, policy=POLICY)
    await cluster.close_window(name)
    yield name
    await operator.delete_namespace(name, force=True)


@pytest.fixture
def callback_log():
    return CallbackLog()


@pytest.fixture
def shardctl(cluster, namespace):
    """A function that runs `shardctl` against the shared node and the test's namespace."""

    async def call(*arguments):
        common = ("--endpoints", ",".join(cluster.endpoints), "-n", namespace)
        return await asyncio.to_thread(run_shardctl, *common, *arguments)

    return call
