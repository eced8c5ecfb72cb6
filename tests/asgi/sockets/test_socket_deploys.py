"""No WebSocket's message is cut while the servers of `socket_app.py` are replaced.

Each room has a client on each server, so one is local and the others are forwarded. The seed also
draws a large room, the shards with frequent subscribers, and each old server's rooms for
`room_programs.py`. Each shard has another key that gets plain requests. Those clients use a server
that owns nothing and stays, so only moves affect them.

`pytest -s` prints the times. A room's pause lasts from a close until the next connection.
"""

import asyncio
import contextlib
import random
import re
import statistics
import time
import uuid
from collections import Counter, defaultdict

import aiohttp
import pytest

from shard_coordinator import shard_for
from tests.asgi.server_commands import SERVERS
from tests.asgi.sockets.room_clients import CONNECTION_ERRORS, FRAME_S, LINE_MIN_S, RoomClients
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
SHARDS = 48
OLD_SERVERS = ["old0", "old1"]
KILLED_AFTER_S = 10  # by `docker stop`


def key_per_shard(prefix):
    return {shard_for(f"{prefix}{n}", SHARDS): f"{prefix}{n}" for n in range(50 * SHARDS)}


class SocketDeploy:
    def __init__(self, server, servers, operator, http, seed):
        self.server, self.servers, self.operator, self.http = server, servers, operator, http
        self.seed, self.rng = seed, random.Random(seed)
        self.accepting = [*OLD_SERVERS]  # by the number of the client
        self.owners, self.routes, self.pauses_s = {}, set(), defaultdict(float)
        self.signalled_at, self.exits_s = {}, []
        self.waits_s, self.statuses, self.key_owners = defaultdict(float), Counter(), {}
        self.members = self.goodbyes = 0
        self.programs = RoomClients(http, self.url, seed)

    async def start(self, name):
        async def is_ready():
            with contextlib.suppress(aiohttp.ClientError):
                async with self.http.get(f"{self.servers.urls[name]}/ready") as response:
                    return response.ok

        port = free_port()
        argv = [
            *self.server.command.format(port=port, workers=1).split(),
            *self.server.websocket_options.split(),
            "tests.asgi.sockets.socket_app:app",
        ]
        await self.servers.start(
            name, port, *argv, SHARDCTL_WORKER_NAME=name, ROOM_SHARDS=str(SHARDS)
        )
        await until(is_ready, within_s=90)

    async def run_client(self, room, number):
        rng, closed_at = random.Random(f"{self.seed} {room} {number}"), None
        while True:
            via = self.accepting[number]
            with contextlib.suppress(*CONNECTION_ERRORS):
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

    def url(self, path):
        return f"{self.servers.urls['front']}/rooms/{path}"

    async def read(self, key):
        while True:
            began_at, has_begun = time.monotonic(), self.accepting != OLD_SERVERS
            async with self.http.get(self.url(key)) as response:
                self.statuses[response.status] += 1
                self.key_owners[key] = await response.text()
            if has_begun:  # earlier requests wait for the first starts and connections
                self.waits_s[key] = max(self.waits_s[key], time.monotonic() - began_at)
            await asyncio.sleep(0.5)

    async def subscribe(self, key):
        with contextlib.suppress(*CONNECTION_ERRORS):
            async with self.http.ws_connect(self.url(f"{key}/news")) as socket:
                await socket.send_str("subscribe")
                await socket.receive()

    async def add_subscribers(self, key):
        rng = random.Random(f"{self.seed} {key}")
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(rng.expovariate(1 / 3))
                tasks.create_task(self.subscribe(key))

    async def listen(self, socket):
        async with socket:
            async for _ in socket:
                self.goodbyes += 1

    async def add_bystanders(self, tasks):
        """Start the large room, the subscribers and the plain requests, and return their tasks."""
        self.members = self.rng.randrange(200, 400)
        url = self.url(f"large{self.seed}/members")
        members = [await self.http.ws_connect(url) for _ in range(self.members)]
        subscribed = self.rng.sample(sorted(key_per_shard("user").values()), SHARDS * 2 // 3)
        clients = [
            *map(self.listen, members),
            *map(self.add_subscribers, subscribed),
            *map(self.read, key_per_shard("reader").values()),
        ]
        return [*map(tasks.create_task, clients)]

    async def add_programs(self, tasks):
        """Start the programs on each old server, so that they meet a drain and an exit."""
        rooms, started = key_per_shard("program"), []
        for server in self.accepting:
            keys = sorted(key for key, owner in self.key_owners.items() if owner == server)
            clients = await self.programs.draw([rooms[shard_for(key, SHARDS)] for key in keys])
            started += map(tasks.create_task, clients)
        return started

    async def wait_for_clients(self, *, without=None):
        def are_served():
            owners = [*self.owners.values(), *self.key_owners.values()]
            return len(owners) == 2 * len(ROOMS) + SHARDS and without not in owners

        await until(are_served, within_s=60)

    async def replace(self, number, *, drains):
        old, new = f"old{number}", f"new{number}"
        await self.start(new)
        await asyncio.sleep(self.rng.uniform(0, 3))
        self.accepting[number] = new
        if drains:
            await self.operator.drain_executor("rooms", f"{old}-0", reason="test")
            await self.wait_for_clients(without=old)
        self.signalled_at[old] = time.time()
        await self.servers.stop(old)
        self.exits_s.append(time.time() - self.signalled_at[old])
        await self.wait_for_clients(without=old)

    def describe(self, journal):
        late_saves = sum(
            step == "saved" and float(at) > self.signalled_at[worker] + KILLED_AFTER_S
            for worker, _, step, at in map(str.split, journal.read_text().splitlines())
            if worker in self.signalled_at
        )
        waits_s, pauses_s = self.waits_s.values(), {r: round(self.pauses_s[r], 2) for r in ROOMS}
        return (
            f"exit: {max(self.exits_s):.1f} s; saves after {KILLED_AFTER_S} s: {late_saves};"
            f" other keys' longest waits: median {statistics.median(waits_s):.2f} s,"
            f" from {min(waits_s):.1f} to {max(waits_s):.1f} s;"
            f" {self.members} members got {self.goodbyes} goodbyes;"
            f" rooms' longest pauses: {pauses_s};"
            f" lost: {self.programs.losses(journal.parent)} of {dict(self.programs.expected)}"
        )


@pytest.fixture
async def http():
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(connector=connector) as session:
        yield session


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
    steps["unsaved"] = len(owners)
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
    await asyncio.gather(*map(deploy.start, [*deploy.accepting, "front"]))
    await dev_node.drain_executor("rooms", "front-0", reason="test")
    async with asyncio.TaskGroup() as tasks:
        clients = [tasks.create_task(deploy.run_client(room, n)) for room in ROOMS for n in (0, 1)]
        bystanders = await deploy.add_bystanders(tasks)
        await deploy.wait_for_clients(without="front")
        bystanders += await deploy.add_programs(tasks)
        drained = deploy.rng.randrange(2)
        for number in range(2):
            await deploy.replace(number, drains=number == drained)
        for bystander in bystanders:
            bystander.cancel()
        await asyncio.gather(*map(servers.stop, deploy.accepting))
        for client in clients:
            client.cancel()
    steps = count_steps(servers.folder / "journal")
    print(f"{server}: {dict(steps)}; {deploy.describe(servers.folder / 'journal')}")  # noqa: T201
    assert (deploy.goodbyes, steps["unsaved"], set(deploy.statuses)) == (0, 0, {200})
    assert len(deploy.routes) == 2 * len(ROOMS)
    assert (steps["finished"], steps["late"]) == (steps["began"], 0)
    assert steps["left"] == steps["joined"]
    losses, closes = deploy.programs.losses(servers.folder), deploy.programs.closes
    # On a busy machine, a clean-up can take more than its second. None is lost for another reason.
    logs = "".join(map(servers.read_log, servers.urls))
    late_paths = re.findall(r"clean_up_cancelled path='(\S+)' reason='out of time'", logs)
    late = {path.rpartition("/")[2] for path in late_paths}
    assert {program for program in ("channels", "ticker") if losses[program]} <= late
    # A message can cross a close. A wait that every key has had shows how slow the machine is.
    crossing_s = 0.5 + min(deploy.waits_s.values())
    assert losses["audio"] * FRAME_S <= crossing_s * closes["audio"]
    assert losses["chat"] * LINE_MIN_S <= crossing_s * closes["chat"]


async def test_granian_saves_a_room_whose_client_does_not_read(servers, dev_node, http):
    """In its default runtime mode, Granian 3.0.0 aborts if it stops during a send."""
    journal = servers.folder / "journal"
    await SocketDeploy(SERVERS["granian"], servers, dev_node, http, seed=0).start("web")
    async with http.ws_connect(f"{servers.urls['web']}/rooms/full") as socket:
        assert await socket.receive_str() == "web"
        await until(lambda: "blocked" in journal.read_text(), within_s=60)
        await servers.stop("web")
    assert f"web {shard_for('full', SHARDS)} saved" in journal.read_text()
