"""Fixtures of the API tests: one real node that they share, and `api`, a client of that node."""

import socket
from collections import Counter
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from coordinator.node import Node
from tests.api.client import ApiClient, api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.raw_http import count_fast_path_requests


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests that need the fast path. A run without it (`--public-aiohttp`) skips them."""
    if item.path.match("api/server/test_fast_*.py"):
        item.add_marker("fast_path")


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def node() -> AsyncIterator[Node]:
    """A node shared by the tests that do not disturb it. Each test creates its own namespaces."""
    async with running_nodes(*cluster_settings()) as (shared_node,):
        yield shared_node


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def api(node: Node) -> AsyncIterator[ApiClient]:
    async with api_client(node) as client:
        await wait_until_ready(client)
        yield client


@pytest.fixture
def fast_path_counts(node: Node, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Live counts of the requests that the fast path "accepted" and "declined"."""
    return count_fast_path_requests(node, monkeypatch)


@pytest.fixture
def short_catch_up_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the time for which a node waits to reach a cursor that is ahead of its state."""
    monkeypatch.setattr("coordinator.api.http.long_poll.CATCH_UP_S", 0.05)


@pytest.fixture
def refusing_address() -> Iterator[str]:
    """A loopback `host:port` that refuses connections, because it is bound but not listening."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        host, port = reserved.getsockname()
        yield f"{host}:{port}"
