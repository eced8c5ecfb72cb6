"""Fixtures for the kit's tests: real nodes on loopback, in the test's own process.

Most tests share one node (`cluster`), and each gets a `namespace` of its own on it. A
`session_loop_fixture` is an async fixture that runs on the same event loop as that node.
"""

import itertools
from collections.abc import AsyncIterator

import pytest

from shard_coordinator import Operator
from tests.client.callback_log import CallbackLog
from tests.client.cluster import TEST_POLICY, InProcessCluster, session_loop_fixture

_NAMESPACE_NUMBERS = itertools.count(1)


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch, tmp_path_factory):
    """Keep the developer's `shardctl` settings from affecting a test."""
    for name in ("ENDPOINTS", "NAMESPACE", "TOKEN_FILE", "TOKEN", "PROFILE"):
        monkeypatch.delenv(f"SHARDCTL_{name}", raising=False)
    # Ignore the developer's own shardctl profiles.
    monkeypatch.setenv("SHARDCTL_CONFIG_DIR", str(tmp_path_factory.getbasetemp() / "no-profiles"))


@session_loop_fixture(scope="session")
async def cluster() -> AsyncIterator[InProcessCluster]:
    """One node for all tests that need a real one; each takes a namespace of its own."""
    nodes = InProcessCluster(node_count=1)
    await nodes.start()
    yield nodes
    await nodes.stop()


@pytest.fixture
async def three_nodes() -> AsyncIterator[InProcessCluster]:
    """Three nodes for one test."""
    nodes = InProcessCluster(node_count=3)
    await nodes.start()
    yield nodes
    await nodes.stop()


@session_loop_fixture()
async def operator(cluster: InProcessCluster) -> AsyncIterator[Operator]:
    async with Operator(cluster.endpoints, timeout_s=60) as client:  # for a busy machine
        yield client


@pytest.fixture
def lease_ttl_s() -> float:
    """The lease of `namespace`. A test in which a lease must expire parametrizes it."""
    return TEST_POLICY["lease_ttl_s"]


@session_loop_fixture()
async def namespace(
    cluster: InProcessCluster, operator: Operator, lease_ttl_s: float
) -> AsyncIterator[str]:
    """An open namespace that no other test uses."""
    name = f"ns-{next(_NAMESPACE_NUMBERS)}"
    await operator.create_namespace(name, policy={**TEST_POLICY, "lease_ttl_s": lease_ttl_s})
    await cluster.close_claim_window(name)
    yield name
    await operator.delete_namespace(name, force=True)


@pytest.fixture
def callback_log() -> CallbackLog:
    """An empty record of the start and stop callbacks of the executors that the test creates."""
    return CallbackLog()
