"""No shard state is lost when a web worker ends, under each supported ASGI server.

Two worker processes run the application in `counters.py`, which keeps a counter per key in memory
and saves it when the shard stops. At the end, the saved counts must equal the increments that
clients were told of. A step names the `Service` method that ends the workers or their incarnations;
with "busy", streams, WebSockets, polls and background tasks are still open.

The `servers` fixture runs the web servers as processes, and `workers` supplies only a coordinator
node and its `operator` client. The *journal* is the file in which the application records each
load and save of a counter, and each arrival of a poll.
"""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import os
import signal
from pathlib import Path

import aiohttp
import pytest

from tests.asgi.counters import read_journal
from tests.client.cluster import NAMESPACE
from tests.ports import free_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

WAIT_S = 60
GUNICORN = "gunicorn -w 2 -b 127.0.0.1:{port} --no-control-socket -k "


@dataclasses.dataclass
class Server:
    """How to start, recycle and reload one ASGI server."""

    command: str
    recycling: str | None  # options that make it replace workers after some use
    reloading: str = ""  # options needed for a reload by SIGHUP
    recycles_by_memory: bool = False
    instances: int = 1  # server processes to start, to get two workers
    reveals_truncation: bool = True  # whether a client can tell that a response was cut short


SERVERS = {
    "uvicorn": Server(
        "uvicorn --workers 2 --port {port}",
        "--limit-max-requests 300",
        reloading="--timeout-worker-healthcheck 60",  # also limits a replacement's startup
    ),
    "gunicorn": Server(GUNICORN + "asgi --asgi-disconnect-grace-period 60", "--max-requests 300"),
    "gunicorn+uvicorn": Server(GUNICORN + "uvicorn.workers.UvicornWorker", "--max-requests 300"),
    "hypercorn": Server(
        "hypercorn -w 2 -b 127.0.0.1:{port} --graceful-timeout 30", "--max-requests 300"
    ),
    "granian": Server(
        "granian --interface asgi --workers 2 --port {port} --respawn-interval 0",
        "--workers-max-rss 200 --rss-sample-interval 1",
        recycles_by_memory=True,
    ),
    "daphne": Server("daphne -b 127.0.0.1 -p {port}", None, instances=2, reveals_truncation=False),
}
# Starting a server is the main cost, so each run has several steps. The last one ends the server.
RUNS = {
    "evict": ["evict", "evict busy", "stop"],
    "reload": ["reload", "reload busy", "stop busy"],
    "recycle": ["recycle", "recycle busy", "interrupt"],
}
CASES = [
    pytest.param(server, steps, id=f"{name}-{run}")
    for name, server in SERVERS.items()
    for run, steps in RUNS.items()
    if server.recycling
]
# Daphne is one process without a supervisor, so it can neither reload nor recycle.
CASES += [
    pytest.param(SERVERS["daphne"], steps, id=f"daphne-{steps[0].split()[0]}")
    for steps in (RUNS["evict"], ["stop busy"], ["interrupt"])
]
WORK_KINDS = ("idle", "events", "ndjson", "websocket", "poll", "background")
# Each worker owns two keys of each kind. Chance decides which requests are forwarded. The key
# "slow" takes longer to save, so that one worker ends well after the other.
KEYS = ["slow", *(f"{kind}-{number}" for kind in WORK_KINDS for number in range(4))]


class Service:
    """Two workers of one kind of server, and their clients.

    `acknowledged` counts each key's increments that clients were told of. `open_work` holds the
    client tasks of streams, WebSockets and polls, which check how a shard's stop ends them.
    """

    def __init__(self, servers, operator, http):
        self.servers, self.operator, self.http = servers, operator, http
        self.acknowledged = collections.Counter()
        self.open_work = []
        self.pids = set()
        self._request_numbers = itertools.count()

    def url(self, path):
        """Return the URL of a path, taking the server instances in turn."""
        urls = list(self.servers.urls.values())
        return urls[next(self._request_numbers) % len(urls)] + path

    def journal(self, action):
        """Return the key, count and process ID of each journal row with this action."""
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

    async def get_pid(self, grow=()):
        """Return the serving worker's process ID, or None if the request fails.

        A worker whose ID is in `grow` first allocates enough memory to be recycled.
        """
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            parameters = [("grow", pid) for pid in grow]
            async with (
                asyncio.timeout(1),
                self.http.get(self.url("/pid"), params=parameters) as response,
            ):
                return await response.json()

    async def find_workers(self):
        """Wait until two workers have joined and respond."""
        pids = set()
        async with asyncio.timeout(WAIT_S):
            while len(pids) < 2:
                pids |= set(await asyncio.gather(self.get_pid(), self.get_pid()))
                pids.discard(None)
                await asyncio.sleep(0.3)  # few requests, because they count towards recycling
        return pids

    async def count(self, key):
        """Increment a key's counter, and assert that no earlier increment was lost."""
        async with self.http.get(self.url(f"/k/{key}/count")) as response:
            self.acknowledged[key] += 1
            assert await response.json() == self.acknowledged[key], key

    async def count_and_divide_keys(self):
        """Count each key once, and divide the keys between the workers."""
        await asyncio.gather(*map(self.count, KEYS))
        names = sorted(view.executor for view in await self.operator.executors(NAMESPACE))
        await asyncio.gather(*map(self._move, KEYS, itertools.cycle(names)))
        await asyncio.gather(*map(self.count, KEYS))
        last_loader_by_key = {key: pid for key, _, pid in self.journal("load")}
        assert set(last_loader_by_key.values()) == self.pids

    async def _move(self, key, name):
        async with asyncio.timeout(WAIT_S):
            while (shard := await self.operator.shard(NAMESPACE, key)).executor != name:
                if shard.next is None:
                    await self.operator.move_shard(NAMESPACE, key, to=name, reason="test")
                await asyncio.sleep(0.2)

    async def begin_work(self, key):
        """Begin the kind of work that the key is named after, and leave it open."""
        kind = key.partition("-")[0]
        if kind == "poll":
            before = self._count_polls(key)
            self.open_work.append(asyncio.create_task(self._poll(key)))
            await until(lambda: self._count_polls(key) > before, WAIT_S)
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
            self.open_work.append(asyncio.create_task(self._read_stream(kind, response)))
        else:
            return
        self.acknowledged[key] += 1

    def _count_polls(self, key):
        return [row[0] for row in self.journal("poll")].count(key)

    async def _poll(self, key):
        # The handler never responds, so the middleware ends the poll when its shard stops.
        with pytest.raises(aiohttp.ClientResponseError, match="504"):
            await self.http.get(self.url(f"/k/{key}/poll"))

    async def _read_stream(self, kind, response):
        with contextlib.closing(response):
            if kind == "events":
                await response.read()
            elif self.server.reveals_truncation:
                with pytest.raises(aiohttp.ClientPayloadError):  # must not look complete
                    await response.read()

    async def _wait_for_close(self, socket):
        await socket.receive()
        await socket.close()

    async def stop(self):
        await asyncio.gather(*map(self.servers.stop, list(self.servers.processes.running)))

    async def interrupt(self):
        """Press Ctrl-C, which signals the workers too."""
        processes = self.servers.processes.running.values()
        for process in processes:
            os.killpg(process.pid, signal.SIGINT)
        await until(lambda: all(process.returncode is not None for process in processes), WAIT_S)

    async def reload(self):
        self.servers.processes.send_signal("web-0", signal.SIGHUP)
        await self._wait_for_replacements()

    async def recycle(self):
        """Make the server replace both workers, by their request count or their memory use."""
        saves_before = len(self.journal("save"))
        grow = self.pids if self.server.recycles_by_memory else ()
        async with asyncio.timeout(WAIT_S):
            # Send requests until each old worker has saved a shard, which shows that it is ending.
            while not self.pids <= {pid for _, _, pid in self.journal("save")[saves_before:]}:
                if await self.get_pid(grow) not in self.pids or grow:
                    await asyncio.sleep(0.1)
        await self._wait_for_replacements()

    async def evict(self):
        """Evict each worker in turn. Both processes keep serving."""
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
        self.pids = await self.find_workers()


@pytest.fixture
async def service(workers, servers):
    servers.endpoints = workers.endpoints[0]
    # A new connection for each request, so that both workers get some.
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(connector=connector, raise_for_status=True) as http:
        yield Service(servers, workers.operator, http)


@pytest.mark.parametrize(("server", "steps"), CASES)
async def test_saved_counts_equal_acknowledged_counts(service, server, steps):
    options = {"recycle": server.recycling, "reload": server.reloading}
    await service.start(server, options.get(steps[0], ""))
    for step in steps:
        method_name, _, is_busy = step.partition(" ")
        await service.count_and_divide_keys()
        if is_busy:
            await asyncio.gather(*map(service.begin_work, KEYS))
        await getattr(service, method_name)()
        async with asyncio.timeout(WAIT_S):
            await asyncio.gather(*service.open_work)

    last_saved_counts = {key: count for key, count, _ in service.journal("save")}
    assert last_saved_counts == service.acknowledged
    rows = read_journal(service.servers.folder)
    for key in KEYS:
        actions = [action for action, row_key, _, _ in rows if row_key == key and action != "poll"]
        # Loads and saves alternate: no two workers ever held the key at once.
        assert actions == ["load", "save"] * (len(actions) // 2), key

    # Both workers deregistered, and gunicorn did not have to kill one.
    assert await service.operator.executors(NAMESPACE) == []
    for log in map(service.servers.read_log, service.servers.urls):
        assert "WORKER TIMEOUT" not in log
