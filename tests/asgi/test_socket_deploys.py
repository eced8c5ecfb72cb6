"""No WebSocket's message is cut while the servers of `socket_app.py` are replaced.

Each room has a client on each server, so one is local and the others are forwarded. `pytest -s`
prints the longest pause of each kind of room: the time from a close until the next connection.
"""

import asyncio
import contextlib
import random
import time
import uuid
from collections import Counter, defaultdict

import aiohttp
import pytest

from tests.asgi.test_matrix import SERVERS
from tests.ports import free_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

# The kind of handler, and the least and most seconds for a message.
ROOMS = {
    "loop-quick": (0, 0.02),
    "loop-slow": (2, 3),
    "tasks-quick": (0, 0.02),
    "tasks-slow": (2, 3),
    "feed": (0, 0),
}


class SocketDeploy:
    def __init__(self, server, servers, operator, http, seed):
        self.server, self.servers, self.operator, self.http = server, servers, operator, http
        self.seed, self.rng = seed, random.Random(seed)
        self.accepting = ["old0", "old1"]  # by the number of the client
        self.owners, self.routes, self.pauses_s = {}, set(), defaultdict(float)

    async def start(self, name):
        async def is_ready():
            with contextlib.suppress(aiohttp.ClientError):
                async with self.http.get(f"{self.servers.urls[name]}/ready") as response:
                    return response.ok

        port = free_port()
        argv = [
            *self.server.command.format(port=port, workers=1).split(),
            *self.server.websocket_options.split(),
            "tests.asgi.socket_app:app",
        ]
        await self.servers.start(name, port, *argv, SHARDCTL_WORKER_NAME=name)
        await until(is_ready, within_s=90)

    async def run_client(self, room, number):
        rng, closed_at = random.Random(f"{self.seed} {room} {number}"), None
        while True:
            via = self.accepting[number]
            with contextlib.suppress(
                aiohttp.ClientError, ConnectionError, aiohttp.WSMessageTypeError
            ):
                async with self.http.ws_connect(f"{self.servers.urls[via]}/rooms/{room}") as socket:
                    owner = self.owners[room, number] = await socket.receive_str()
                    self.routes.add((room, owner == via))
                    if closed_at is not None:
                        self.pauses_s[room] = max(self.pauses_s[room], time.monotonic() - closed_at)
                    try:
                        await self.talk(socket, room, rng)
                    finally:
                        closed_at = time.monotonic()
            await asyncio.sleep(0.01)

    async def talk(self, socket, room, rng):
        while True:
            name = uuid.uuid4().hex
            await socket.send_str(f"{name} {rng.uniform(*ROOMS[room])}")
            while await socket.receive_str() != name:
                pass

    async def wait_for_clients(self, *, without=None):
        def are_served():
            return len(self.owners) == 2 * len(ROOMS) and without not in self.owners.values()

        await until(are_served, within_s=60)

    async def replace(self, number, *, drains):
        old, new = f"old{number}", f"new{number}"
        await self.start(new)
        await asyncio.sleep(self.rng.uniform(0, 3))
        self.accepting[number] = new
        if drains:
            await self.operator.drain_executor("rooms", f"{old}-0", reason="test")
            await self.wait_for_clients(without=old)
        await self.servers.stop(old)
        await self.wait_for_clients(without=old)


def count_steps(journal):
    """Count the steps that happened in their room's owner, before it saved the room."""
    owners, steps = {}, Counter()
    for worker, room, step, _ in map(str.split, journal.read_text().splitlines()):
        if step == "loaded":
            owners[room] = worker
        elif step == "saved":
            del owners[room]
        else:
            steps[step if owners.get(room) == worker else "late"] += 1
    return steps


@pytest.mark.parametrize(
    ("server", "seed"),
    [
        ("uvicorn", 0),
        ("hypercorn", 1),
        *(pytest.param(server, 2, marks=pytest.mark.slow) for server in SERVERS),
    ],
)
async def test_no_message_is_cut_in_a_deploy(servers, dev_node, http, server, seed):
    deploy = SocketDeploy(SERVERS[server], servers, dev_node, http, seed)
    await asyncio.gather(*map(deploy.start, deploy.accepting))
    async with asyncio.TaskGroup() as tasks:
        clients = [tasks.create_task(deploy.run_client(room, n)) for room in ROOMS for n in (0, 1)]
        await deploy.wait_for_clients()
        drained = deploy.rng.randrange(2)
        for number in range(2):
            await deploy.replace(number, drains=number == drained)
        await asyncio.gather(*map(servers.stop, deploy.accepting))
        for client in clients:
            client.cancel()
    steps = count_steps(servers.folder / "journal")
    pauses_s = {room: round(deploy.pauses_s[room], 2) for room in ROOMS}
    print(f"{server}: {dict(steps)}, longest pauses: {pauses_s}")  # noqa: T201
    assert len(deploy.routes) == 2 * len(ROOMS)
    assert (steps["finished"], steps["left"], steps["late"]) == (steps["began"], steps["joined"], 0)


async def test_granian_saves_a_room_whose_client_does_not_read(servers, dev_node, http):
    """In its default runtime mode, Granian 3.0.0 aborts if it stops during a send."""
    journal = servers.folder / "journal"
    await SocketDeploy(SERVERS["granian"], servers, dev_node, http, seed=0).start("web")
    async with http.ws_connect(f"{servers.urls['web']}/rooms/full") as socket:
        assert await socket.receive_str() == "web"
        await until(lambda: "blocked" in journal.read_text(), within_s=60)
        await servers.stop("web")
    assert "web full saved" in journal.read_text()
