"""Runs the transport that the manual recommends through faults on real sockets.

`LocalCluster` is an in-process coordinator on virtual time.
"""

import contextlib
import json
from functools import partial

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from coordinator.demo.ports import free_ports
from shard_coordinator import Misdirected, OutcomeUnknown
from shard_coordinator.examples import transport
from shard_coordinator.examples.frontend import serving
from shard_coordinator.testing import LocalCluster, freeze
from tests.client.callback_log import noop
from tests.faulty_servers import dying_server, silent_address

CALLBACKS = {"on_start": noop, "on_stop": noop}


@contextlib.asynccontextmanager
async def owner(cluster, name, port=0):
    """Run an executor that takes batches. Yield the items that it has handled, by key."""
    handled = {}

    async def handle(shard, items):
        handled[shard.key] = items

    async def on_batch(request):
        batch = await transport.read_batch(request, address, dict[str, object])
        return web.json_response(await executor.receive(batch, handle))

    app = web.Application()
    app.router.add_post("/batch", on_batch)
    async with serving(app, port) as host_and_port:
        address = transport.unique_address(host_and_port)
        executor = cluster.executor(name, address=address, **CALLBACKS)
        async with executor:
            yield handled


async def publish(cluster, items):
    async with cluster.router() as router, transport.open_session() as http:
        await router.ready()
        return await router.call_many(items, partial(transport.post_batch, http))


@contextlib.asynccontextmanager
async def killed_owner(cluster, host_and_port, key):
    """The key's owner "a" dies, and has its lease for 10 s more."""
    address = transport.unique_address(host_and_port)
    async with cluster.executor("a", address=address, **CALLBACKS):
        await cluster.declare(key)
        await cluster.kill("a")
        yield


async def test_a_batch_for_a_lost_machine_reaches_the_next_owner():
    with silent_address() as lost:
        async with (
            LocalCluster() as cluster,
            killed_owner(cluster, lost, "x"),
            owner(cluster, "b") as handled,
        ):
            assert (await publish(cluster, {"x": 1})).delivered == {"x"}
    assert handled == {"x": 1}


@pytest.mark.heavy
async def test_another_clusters_executor_with_the_same_port_and_name_takes_no_batch():
    (port,) = free_ports(1)
    async with (
        LocalCluster() as production,
        LocalCluster() as staging,
        killed_owner(production, f"127.0.0.1:{port}", "x"),
        owner(production, "b") as in_production,
        owner(staging, "a", port) as in_staging,
    ):
        await staging.declare("x")
        assert (await publish(production, {"x": 1})).delivered == {"x"}
    assert (in_production, in_staging) == ({"x": 1}, {})


@pytest.mark.parametrize(
    ("item", "count"), [('"' + "я" * 1000 + '"', 500), ("1e15", 200_000)], ids=["text", "numbers"]
)
async def test_what_a_front_end_has_accepted_can_be_forwarded(item, count):
    body = f'{{"x":[{",".join([item] * count)}]}}'.encode()
    assert len(body) < 1 << 20
    async with LocalCluster() as cluster, owner(cluster, "a") as handled:
        assert (await publish(cluster, json.loads(body))).delivered == {"x"}
    assert handled == json.loads(body)


@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "DELETE"])
async def test_a_request_whose_owner_dies_is_unknown(method):
    requests = []
    async with dying_server(requests) as url, transport.open_session() as http:
        address = url.removeprefix("http://")
        with pytest.raises(OutcomeUnknown):
            await transport.send(http, address, "/", method=method)
        with pytest.raises(Misdirected):
            await transport.send(http, address, "/", method=method)
    assert requests == [method]


@pytest.mark.parametrize(("status", "body"), [(200, {}), (200, {"x": False}), (500, ["x"])])
async def test_a_response_that_is_no_receipt_is_unknown(status, body):
    async def respond(_request):
        return web.json_response(body, status=status)

    app = web.Application()
    app.router.add_post("/batch", respond)
    async with TestServer(app) as server, transport.open_session() as http:
        router = freeze({"x": "a"}, addresses={"a": f"{server.host}:{server.port}"})
        result = await router.call_many({"x": 1}, partial(transport.post_batch, http))
    assert result.unknown.keys() == {"x"}
