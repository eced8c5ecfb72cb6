"""Fixtures of the API tests: one real node that they share, and `api`, a client of that node."""

from collections import Counter
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from coordinator.node import Node
from tests.api.client import ApiClient, api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.raw_http import count_fast_path


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests that need the fast path, which `--public-aiohttp` turns off."""
    if item.path.name in {"test_fast_path.py", "test_fast_long_polls.py"}:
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
def fast_path_counts(node: Node, monkeypatch: pytest.MonkeyPatch) -> Counter[bool]:
    """Counts of the requests that the fast path accepted (True) and declined (False)."""
    return count_fast_path(node, monkeypatch)
