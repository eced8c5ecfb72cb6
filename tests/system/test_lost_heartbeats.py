"""Where the example files for proxies send heartbeats after one was lost.

The proxy is real, and is HAProxy by default. The nodes are stand-ins, which pass every check and
lose heartbeats on request.
"""

import asyncio
import os
import shutil
import ssl
from collections import Counter
from contextlib import AsyncExitStack, suppress
from functools import partial

import aiohttp
import pytest
from aiohttp import web

from tests.api.nodes import cluster_settings
from tests.ports import free_port
from tests.system.proxies import configure_proxy, make_certificate
from tests.waiting import until

pytestmark = pytest.mark.long

FOLLOWERS = {"n2", "n3"}


class Site:
    def __init__(self, session):
        self.session = session
        self.leader = None
        self.checks = Counter()
        self.losers = asyncio.Queue()

    async def serve(self, name, request):
        await request.read()
        if request.path == "/leader":
            self.checks[name] += 1
            return web.Response(status=200 if name == self.leader else 503)
        if "X-Forwarded-By" in request.headers and name != self.leader:
            return web.Response(status=503)
        if "lose" in request.query:
            self.losers.put_nowait(name)
            await asyncio.Future()
        return web.Response(text=name, status=int(request.query.get("status", 200)))

    async def is_listening(self):
        with suppress(aiohttp.ClientError):
            return await self.heartbeat("first")

    async def elect(self, name):
        """Change the leader, and wait until two backends have each checked every node twice."""
        self.leader = name
        self.checks.clear()
        await until(lambda: len(self.checks) == 3 and min(self.checks.values()) >= 4)

    async def heartbeat(self, executor="e1", **query):
        """Return the node that got it. It is larger than any request that HAProxy could repeat."""
        path = f"/shards/v1/namespaces/jobs/executors/{executor}/heartbeat"
        async with self.session.post(path, params=query, data=bytes(50_000)) as response:
            return await response.text()

    async def lose_heartbeat(self):
        request = asyncio.create_task(self.heartbeat(lose=1))
        name = await self.losers.get()
        request.cancel()
        await asyncio.wait([request])
        return name


@pytest.fixture
async def site(request, tmp_path, processes):
    proxy = getattr(request, "param", "haproxy")
    program = shutil.which(proxy, path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip(f"{proxy} is not installed")
    client_tls = ssl.create_default_context(cafile=make_certificate(tmp_path))
    node_tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    node_tls.load_cert_chain(tmp_path / "proxy.pem", tmp_path / "proxy.pem.key")
    settings, address = cluster_settings(count=3), f"127.0.0.1:{free_port()}"
    connector = aiohttp.TCPConnector(ssl=client_tls)
    async with AsyncExitStack() as stack:
        session = aiohttp.ClientSession(f"https://{address}", connector=connector)
        site = Site(await stack.enter_async_context(session))
        for one in settings:
            server = web.Server(partial(site.serve, one.node.name), handler_cancellation=True)
            runner = web.ServerRunner(server, shutdown_timeout=0.1)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            host, port = one.api.bind.split(":")
            await web.TCPSite(runner, host, int(port), ssl_context=node_tls).start()
        arguments = configure_proxy(proxy, tmp_path, address, settings)
        await processes.start(proxy, [program, *map(str, arguments)])
        # First, or a health check could be in its TLS handshake when the servers close.
        stack.push_async_callback(processes.terminate, proxy)
        await until(site.is_listening)
        if proxy == "haproxy":
            await site.elect("n1")
        yield site


async def test_after_a_lost_heartbeat_only_that_executor_uses_the_followers_for_a_while(site):
    assert await site.lose_heartbeat() == "n1"
    assert await site.heartbeat("e2") == "n1"
    assert {await site.heartbeat() for _ in range(30)} == FOLLOWERS
    assert await site.heartbeat() == "n1"


async def test_an_executor_returns_to_the_leader_if_a_follower_fails_too(site):
    assert await site.lose_heartbeat() == "n1"
    assert await site.lose_heartbeat() in FOLLOWERS
    assert await site.lose_heartbeat() == "n1"
    assert await site.heartbeat(status=503) in FOLLOWERS
    assert await site.heartbeat() == "n1"


async def test_a_refusal_by_the_leader_is_no_lost_heartbeat(site):
    for status in (401, 429, 503, 200):
        assert await site.heartbeat(status=status) == "n1"


async def test_a_new_leader_gets_heartbeats_at_once(site):
    """The old leader may now be a follower that loses them."""
    assert await site.lose_heartbeat() == "n1"
    await site.elect("n2")
    assert await site.heartbeat() == "n2"


@pytest.mark.parametrize("site", ["nginx"], indirect=True)
async def test_nginx_avoids_a_node_that_lost_a_heartbeat_while_it_reaches_no_leader(site):
    loser = await site.lose_heartbeat()
    assert {await site.heartbeat() for _ in range(9)} == {"n1", "n2", "n3"} - {loser}
