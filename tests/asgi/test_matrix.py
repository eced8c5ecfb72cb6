"""Each server, through each way of ending a worker: saved counts equal acknowledged counts."""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import signal
from pathlib import Path

import aiohttp
import pytest

from tests.asgi.counters import read_journal
from tests.client.conftest import NAMESPACE
from tests.ports import free_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

WAIT_S = 60
GUNICORN = "gunicorn -w 2 -b 127.0.0.1:{port} --no-control-socket -k "


@dataclasses.dataclass
class Server:
    command: str
    recycling: str | None  # the options that turn it on
    grow_mb: int = 0  # for a server that recycles by memory, not by requests
    instances: int = 1  # for two workers in all


SERVERS = {
    "uvicorn": Server(
        "uvicorn --workers 2 --port {port} --timeout-worker-healthcheck 60",
        "--limit-max-requests 150",
    ),
    "gunicorn": Server(GUNICORN + "asgi", "--max-requests 150"),
    "gunicorn+uvicorn": Server(GUNICORN + "uvicorn.workers.UvicornWorker", "--max-requests 150"),
    "hypercorn": Server(
        "hypercorn -w 2 -b 127.0.0.1:{port} --graceful-timeout 30", "--max-requests 150"
    ),
    "granian": Server(
        "granian --interface asgi --workers 2 --port {port} --respawn-interval 0",
        "--workers-max-rss 200 --rss-sample-interval 1",
        grow_mb=200,
    ),
    "daphne": Server("daphne -b 127.0.0.1 -p {port}", None, instances=2),
}
# Daphne is one process without a supervisor, so it can neither reload nor recycle.
CASES = [
    (name, event)
    for name in SERVERS
    for event in ("stop", "reload", "recycle", "evict")
    if name != "daphne" or event in {"stop", "evict"}
]
KINDS = ("idle", "events", "ndjson", "websocket", "poll", "background")
# With several keys of each kind, both workers own some, and some requests are forwarded.
KEYS = ["slow", *(f"{kind}-{number}" for kind in KINDS for number in range(4))]


class Service:
    """Two workers of one kind of server, and their clients."""

    def __init__(self, servers, operator, http):
        self.servers, self.operator, self.http = servers, operator, http
        self.acknowledged = collections.Counter()
        self.open_work = []
        self.pids = set()  # of the first two workers
        self._turns = itertools.count()

    def url(self, path):
        urls = list(self.servers.urls.values())
        return urls[next(self._turns) % len(urls)] + path

    def journal(self, action):
        return [row[1:] for row in read_journal(self.servers.folder) if row[0] == action]

    async def start(self, server, options):
        self.server = server
        (self.servers.folder / "journal").touch()
        (self.servers.folder / "app.py").write_text(
            "from tests.asgi.counters import create_app\napp = create_app()\n"
        )
        for number in range(server.instances):
            port = free_port()
            argv = f"{server.command.format(port=port)} {options} app:app".split()
            await self.servers.start(f"web-{number}", port, *argv, NAMESPACE=NAMESPACE)
        self.pids = await self.find_workers()

    async def get_pid(self, grow_mb=0):
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            async with (
                asyncio.timeout(1),
                self.http.get(self.url(f"/pid?grow_mb={grow_mb}")) as got,
            ):
                return await got.json()

    async def find_workers(self, besides=()):
        """Wait until two workers have joined and respond."""
        found = set()
        async with asyncio.timeout(WAIT_S):
            while len(found) < 2:
                found |= set(await asyncio.gather(self.get_pid(), self.get_pid()))
                found -= {None, *besides}
                await asyncio.sleep(0.3)  # few requests, because they count towards recycling
        return found

    async def count(self, key):
        async with self.http.get(self.url(f"/k/{key}/count")) as response:
            self.acknowledged[key] += 1
            assert await response.json() == self.acknowledged[key], key

    async def begin_work(self, key):
        kind = key.partition("-")[0]
        if kind == "poll":
            self.open_work.append(asyncio.create_task(self._poll(key)))
            await until(lambda: key in {row[0] for row in self.journal("poll")}, WAIT_S)
            return
        if kind == "background":
            async with self.http.get(self.url(f"/k/{key}/background")) as response:
                await response.read()
        elif kind == "websocket":
            socket = await self.http.ws_connect(self.url(f"/k/{key}/websocket"))
            await socket.send_str("count")
            await socket.receive_json()
            self.open_work.append(asyncio.create_task(self._wait_for_close(socket)))
        elif kind in {"events", "ndjson"}:
            media_type = "text/event-stream" if kind == "events" else "application/x-ndjson"
            response = await self.http.get(self.url(f"/k/{key}/stream?type={media_type}"))
            await response.content.readline()
            self.open_work.append(asyncio.create_task(self._read_to_the_end(response)))
        else:
            return
        self.acknowledged[key] += 1

    async def _poll(self, key):
        with contextlib.suppress(aiohttp.ClientError):
            await self._read_to_the_end(await self.http.get(self.url(f"/k/{key}/poll")))

    async def _read_to_the_end(self, response):
        with contextlib.suppress(aiohttp.ClientError), contextlib.closing(response):
            await response.read()

    async def _wait_for_close(self, socket):
        await socket.receive()
        await socket.close()

    async def stop(self):
        await asyncio.gather(*map(self.servers.stop, list(self.servers.processes.running)))

    async def reload(self):
        self.servers.processes.send("web-0", signal.SIGHUP)
        await self._wait_for_replacements()

    async def recycle(self):
        async with asyncio.timeout(WAIT_S):
            while not self.pids <= {pid for _, _, pid in self.journal("save")}:
                if await self.get_pid(self.server.grow_mb) not in self.pids:
                    await asyncio.sleep(0.3)
        await self._wait_for_replacements()

    async def evict(self):
        """Evict one worker after the other. Both processes go on serving."""
        for before in await self.operator.executors(NAMESPACE):
            await self.operator.evict_executor(NAMESPACE, before.executor, reason="test")

            async def has_rejoined(before=before):
                views = await self.operator.executors(NAMESPACE)
                return any(
                    (view.executor, view.evicted) == (before.executor, False) for view in views
                )

            await until(has_rejoined, WAIT_S)
        assert await self.find_workers() == self.pids

    async def _wait_for_replacements(self):
        await until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in self.pids), WAIT_S)
        await self.find_workers(besides=self.pids)


@pytest.fixture
async def service(fleet, servers):
    servers.endpoints = fleet.endpoints[0]
    # A new connection for each request, so that both workers get some.
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(connector=connector, raise_for_status=True) as http:
        yield Service(servers, fleet.operator, http)


@pytest.mark.parametrize("work", ["idle", "busy"])
@pytest.mark.parametrize(("name", "event"), CASES)
async def test_saved_counts_equal_acknowledged_counts(service, name, event, work):
    server = SERVERS[name]
    await service.start(server, server.recycling if event == "recycle" else "")
    await asyncio.gather(*map(service.count, KEYS))
    assert {pid for _, _, pid in service.journal("load")} == service.pids
    if work == "busy":
        await asyncio.gather(*map(service.begin_work, KEYS))

    await getattr(service, event)()
    async with asyncio.timeout(WAIT_S):
        await asyncio.gather(*service.open_work)
    if event != "stop":
        await asyncio.gather(*map(service.count, KEYS))
        await service.stop()

    assert {key: count for key, count, _ in service.journal("save")} == service.acknowledged
    for key in KEYS:
        rows = read_journal(service.servers.folder)
        actions = [action for action, of, _, _ in rows if of == key and action != "poll"]
        assert actions == ["load", "save"] * (len(actions) // 2), key
    assert await service.operator.executors(NAMESPACE) == []
    for log in map(service.servers.log, service.servers.urls):
        assert "WORKER TIMEOUT" not in log
