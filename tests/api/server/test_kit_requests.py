"""The kit's long polls take the node's fast path, exactly as the kit encodes them.

`calls` builds the kit's requests, and `Connection.once` sends one without retries. `api` is a
client of the real `node`, and only sets up a namespace with one executor.
"""

import pytest

from coordinator.node import Node
from shard_coordinator.network import calls
from shard_coordinator.network.connection import Connection
from tests.api.client import ApiClient, namespace_name
from tests.api.raw_http import count_fast_path_requests

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.fast_path
async def test_routing_and_assignment_polls_take_the_fast_path(
    api: ApiClient, node: Node, monkeypatch
):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", incarnation="e1-a")
    name = namespace_name(ns_path)
    options = {"after": (await api.get(f"{ns_path}/routing")).body["cursor"], "wait_s": 0.05}
    fast_path_counts = count_fast_path_requests(node, monkeypatch)
    async with Connection(node.settings.api_url) as kit:
        await kit.once(calls.routing(name, **options), timeout_s=30)
        await kit.once(calls.assignments(name, "e1", "e1-a", **options), timeout_s=30)
    assert fast_path_counts == {"accepted": 2}
