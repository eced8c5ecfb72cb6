"""The kit recognises the responses of each release's nodes, even if a proxy removes the headers."""

import contextlib
from dataclasses import replace

import pytest

from shard_coordinator.network import calls, proxies
from shard_coordinator.network.transport import AiohttpTransport
from shard_coordinator.wire.protocol import Acks, Heartbeat
from tests.compat.released_programs import released_node_program
from tests.system.cluster import NodeProcesses
from tests.waiting import until

pytestmark = pytest.mark.slow

CREATE = calls.create_namespace("t", "open", None, None)
REQUESTS = [
    calls.cluster(),
    calls.namespace("t"),
    CREATE,
    calls.namespaces(),
    calls.heartbeat("t", "a", Heartbeat(incarnation="i", sequence=1, joining=True)),
    calls.acks("t", "a", Acks("i")),
    calls.routing("t", after=None, wait_s=0),
    calls.events("t"),
    calls.holds(),
    calls.deregister("t", "a", "i"),
    replace(CREATE, path="/unknown"),
    replace(CREATE, method="POST"),
    replace(CREATE, body=b"{"),
    replace(CREATE, body=b" " * 200_000),
    replace(calls.cluster(), path="/" + "x" * 20_000),
    calls.dry_run(calls.delete_namespace("t", force=True)),
    calls.delete_namespace("t", force=True),
]


@pytest.mark.parametrize("has_state", [True, False])
async def test_every_response_is_recognised(tmp_path, processes, release_dir, has_state):
    """One node of three never gets a state."""
    size, program = 1 if has_state else 3, released_node_program(release_dir)
    nodes = NodeProcesses(tmp_path, processes, size, has_tokens=True, program=program)
    transport, statuses = AiohttpTransport(), set()

    async def check(call, token):
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        url = nodes.api_urls["n1"] + call.target
        response = await transport.request(
            call.method, url, headers=headers, body=call.body, timeout_s=30
        )
        statuses.add(response.status)
        for passed_on in (response, replace(response, headers={"server": "proxy"})):
            assert proxies.is_from_node(passed_on, call.answer), (call.path[:50], passed_on)

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close_connections)
        stack.push_async_callback(transport.close)
        await (nodes.start_all() if has_state else nodes.start("n1"))
        await until(lambda: nodes.cluster_view("n1"))
        for path in ("/livez", "/readyz"):
            await check(calls.read(path, None), "")
        await check(CREATE, "wrong")
        for call in REQUESTS if has_state else REQUESTS[:3]:
            await check(call, nodes.token)
    assert statuses >= ({200, 204, 400, 401, 404, 413, 422} if has_state else {200, 401, 503})
