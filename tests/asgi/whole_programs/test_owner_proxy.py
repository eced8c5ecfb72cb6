"""Real HAProxy with configs/proxy/haproxy-owners.cfg, in front of three servers.

A request was forwarded if the process that received it differs from the one that ran it.
"""

import asyncio
import shutil
import tempfile
from collections import Counter
from pathlib import Path

import pytest
from websockets.asyncio.client import connect

from tests.ports import free_ports
from tests.rig.owner_proxy import HAPROXY, RECEIVER_HEADER, start_proxy

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not shutil.which(HAPROXY), reason="haproxy is not installed"),
]

NAMESPACE = "rooms"
KEYS = [f"room-{number}" for number in range(7)]  # not in step with the round robin


class Site:
    """Sends requests through the proxy, and checks that each one counts exactly once."""

    def __init__(self, url, http, operator, name_by_pid):
        self.url, self.http, self.operator, self.name_by_pid = url, http, operator, name_by_pid
        self.counts = Counter()

    async def increment(self, key):
        """Return the names of the server that received the request, and of the one that ran it."""
        async with self.http.post(f"{self.url}/k/{key}?waits=true") as response:
            assert response.status == 200
            assert "x-shard-owner" not in response.headers
            body = await response.json()
        self.counts[key] += 1
        assert body["count"] == self.counts[key]
        receiver = int(response.headers[RECEIVER_HEADER])
        return self.name_by_pid[receiver], self.name_by_pid[body["worker"]]

    async def join(self, key):
        """Count through a new WebSocket, and return the name of the server that received it."""
        async with connect(f"ws{self.url.removeprefix('http')}/k/{key}/ws", proxy=None) as socket:
            await socket.send("count")
            self.counts[key] += 1
            assert int(await socket.recv()) == self.counts[key]
        assert "x-shard-owner" not in socket.response.headers
        return self.name_by_pid[int(socket.response.headers[RECEIVER_HEADER])]

    async def owner(self, key):
        return (await self.operator.shard(NAMESPACE, key)).executor.removesuffix("-0")

    async def move(self, key):
        """Move the key to another server, and return the old owner and the new one."""
        old = await self.owner(key)
        new = "web1" if old != "web1" else "web2"
        await self.operator.move_shard(NAMESPACE, key, f"{new}-0", reason="test")
        while await self.owner(key) != new:  # noqa: ASYNC110 - another process moves it
            await asyncio.sleep(0.05)
        return old, new


@pytest.fixture
def admin_socket():
    return Path(tempfile.gettempdir()) / "admin"  # a socket's path must be short


@pytest.fixture
async def site(servers, dev_node, http, admin_socket):
    await dev_node.create_namespace(NAMESPACE, kind="open")
    await dev_node.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    port, *ports = free_ports(4)
    port_by_server = {f"web{number}": port for number, port in enumerate(ports, start=1)}
    app = "tests.asgi.routed_app:create_app"
    await asyncio.gather(
        *(
            servers.start_uvicorn(name, port, app, "--factory", SHARDCTL_WORKER_NAME=name)
            for name, port in port_by_server.items()
        )
    )
    await start_proxy(
        servers, "proxy", port, port_by_server, key_prefix="/k/", admin_socket=admin_socket
    )
    name_by_pid = {servers.processes.running[name].pid: name for name in port_by_server}
    return Site(f"http://127.0.0.1:{port}", http, dev_node, name_by_pid)


async def test_requests_follow_the_owner_through_a_move_and_a_crash(site, servers):
    first_routes = {key: await site.increment(key) for key in KEYS}
    for key, (_, owner) in first_routes.items():
        assert [await site.increment(key) for _ in range(3)] == [(owner, owner)] * 3

    old, new = await site.move(KEYS[0])
    assert await site.increment(KEYS[0]) == (old, new)  # the entry was stale
    assert [await site.increment(KEYS[0]) for _ in range(3)] == [(new, new)] * 3

    # The next request comes before the health checks have failed.
    await servers.processes.kill(new)
    for key in KEYS:
        _, owner = await site.increment(key)
        assert owner != new
        assert [await site.increment(key) for _ in range(3)] == [(owner, owner)] * 3


async def test_a_server_that_the_proxy_drains_gets_no_requests_for_its_keys(site, admin_socket):
    async def set_state(server, state):
        reader, writer = await asyncio.open_unix_connection(admin_socket)
        writer.write(f"set server workers/{server} state {state}\n".encode())
        assert not (await reader.read()).strip()
        writer.close()

    _, owner = await site.increment(KEYS[0])
    await set_state(owner, "drain")
    assert owner not in [(await site.increment(KEYS[0]))[0] for _ in range(4)]
    await set_state(owner, "ready")
    assert [await site.increment(KEYS[0]) for _ in range(3)] == [(owner, owner)] * 3


async def test_websockets_teach_the_proxy_their_rooms_owner(site):
    for key in KEYS:
        await site.join(key)
        assert [await site.join(key) for _ in range(3)] == [await site.owner(key)] * 3

    old, new = await site.move(KEYS[0])
    assert [await site.join(KEYS[0]) for _ in range(4)] == [old, new, new, new]
