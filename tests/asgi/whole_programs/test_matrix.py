"""Under each supported ASGI server, a worker's end loses no state and leaves no client worse off.

In the first test, two worker processes run the application in `counters.py`, which keeps a counter
per key in memory and saves it when the shard stops. The test evicts, reloads, recycles or stops the
workers, with and without open requests. At the end, the saved counts must equal the acknowledged
increments. The application records each load and save of a counter, and each arrival of a long
poll, in a file, the *journal*.

The second test plays the same scenes with and without the middleware, and compares what each client
gets. `scenes.py` explains its terms. `test_comparisons.py` has the cases that need another set-up.
"""

import asyncio
import collections
import contextlib
import functools
import itertools
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest

from tests.asgi.counters import read_journal
from tests.asgi.server_commands import SERVERS
from tests.asgi.whole_programs.response_clients import KINDS, Result
from tests.asgi.whole_programs.scenes import Case, Fleet, Scene
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.docs.pages import ROOT
from tests.ports import free_port
from tests.rig.web_servers import Servers
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

WAIT_S = 60


WORK_KINDS = ("idle", "events", "ndjson", "websocket", "poll", "background")
"""What is open on a key when its worker ends: nothing, a stream of server-sent events or of JSON
lines, a WebSocket, a long poll or a background task."""
# Each worker owns two keys of each kind. Chance decides which requests are forwarded. The key
# "slow" takes longer to save, so that one worker ends well after the other.
KEYS = ["slow", *(f"{kind}-{number}" for kind in WORK_KINDS for number in range(4))]


class Service:
    """Two workers of one kind of server, and their clients.

    `acknowledged` counts the increments that got a response, by key. `open_work` holds the
    client tasks of streams, WebSockets and polls, which check how a shard's stop ends them.
    """

    def __init__(self, servers: Servers, operator, http):
        self.servers, self.operator, self.http = servers, operator, http
        self.acknowledged = collections.Counter()
        self.open_work = []
        self.pids = set()
        self._request_numbers = itertools.count()

    def url(self, path):
        """Return the URL of a path, taking the server instances in turn."""
        urls = list(self.servers.urls.values())
        return urls[next(self._request_numbers) % len(urls)] + path

    def journal_rows(self, action):
        return [row for row in read_journal(self.servers.folder) if row.action == action]

    async def start(self, server, options):
        self.server = server
        server.install_advised_release(self.servers.folder)
        (self.servers.folder / "journal").touch()
        (self.servers.folder / "app.py").write_text(
            "from tests.asgi.counters import create_app\napp = create_app()\n"
        )
        for number in range(server.instances):
            port = free_port()
            argv = f"{server.command.format(port=port, workers=2)} {options} app:app".split()
            await self.servers.start(f"web-{number}", port, *argv, NAMESPACE=NAMESPACE)
        self.pids = await self.wait_for_worker_pids()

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

    async def wait_for_worker_pids(self):
        """Wait until two workers have joined and respond."""
        pids = set()
        async with asyncio.timeout(WAIT_S):
            while len(pids) < 2:
                pids |= set(await asyncio.gather(self.get_pid(), self.get_pid()))
                pids.discard(None)
                await asyncio.sleep(0.3)  # few requests, because they count towards recycling
        return pids

    async def increment(self, key):
        """Increment a key's counter, and assert that no earlier increment was lost."""
        async with self.http.get(self.url(f"/k/{key}/count")) as response:
            self.acknowledged[key] += 1
            assert await response.json() == self.acknowledged[key], key

    async def increment_and_divide_keys(self):
        """Divide the keys between the workers, and increment each key before and afterwards."""
        await asyncio.gather(*map(self.increment, KEYS))
        names = sorted(view.executor for view in await self.operator.executors(NAMESPACE))
        await asyncio.gather(*map(self._move, KEYS, itertools.cycle(names)))
        await asyncio.gather(*map(self.increment, KEYS))
        last_loader_by_key = {row.key: row.pid for row in self.journal_rows("load")}
        assert set(last_loader_by_key.values()) == self.pids

    async def _move(self, key, name):
        async with asyncio.timeout(WAIT_S):
            while (shard := await self.operator.shard(NAMESPACE, key)).executor != name:
                if shard.next is None:  # no handoff is in progress
                    await self.operator.move_shard(NAMESPACE, key, to=name, reason="test")
                await asyncio.sleep(0.2)

    async def begin_work(self, key):
        """Begin the kind of work that the key is named after, and leave it open.

        WebSockets, streams and background tasks increment the key's counter.
        """
        kind = key.partition("-")[0]
        match kind:
            case "poll":
                before = self._count_polls(key)
                self.open_work.append(asyncio.create_task(self._poll(key)))
                await until(lambda: self._count_polls(key) > before, WAIT_S)
            case "background":
                async with self.http.get(self.url(f"/k/{key}/background")) as response:
                    await response.read()
                # A background task makes this increment later, while the shard is stopping.
                self.acknowledged[key] += 1
            case "websocket":
                socket = await self.http.ws_connect(self.url(f"/k/{key}/websocket"))
                await socket.send_str("count")
                await socket.receive_json()
                self.acknowledged[key] += 1
                self.open_work.append(asyncio.create_task(self._wait_for_close(socket)))
            case "events" | "ndjson":
                media_type = "text/event-stream" if kind == "events" else "application/x-ndjson"
                response = await self.http.get(self.url(f"/k/{key}/stream?type={media_type}"))
                await response.content.readline()
                self.acknowledged[key] += 1 if kind == "events" else 2
                self.open_work.append(asyncio.create_task(self._read_stream(kind, response)))
            case _:
                assert kind in {"idle", "slow"}

    def _count_polls(self, key):
        return [row.key for row in self.journal_rows("poll")].count(key)

    async def _poll(self, key):
        # The handler never responds, so the middleware ends the poll when its shard stops.
        with pytest.raises(aiohttp.ClientResponseError, match="503"):
            await self.http.get(self.url(f"/k/{key}/poll"))

    async def _read_stream(self, kind, response):
        with contextlib.closing(response):
            rest = await response.content.read()
        assert (b"data" in rest) == (kind == "ndjson")  # only an event stream is ended early

    async def _wait_for_close(self, socket):
        await socket.receive()
        await socket.close()

    async def stop(self):
        await asyncio.gather(*map(self.servers.stop, list(self.servers.processes.running)))

    async def stop_in_turn(self):
        """The first server has to wait for the streams that it forwards to the second."""
        for name in list(self.servers.processes.running):
            await self.servers.stop(name)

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
        saves_before = len(self.journal_rows("save"))
        grow = self.pids if self.server.recycles_by_memory else ()
        async with asyncio.timeout(WAIT_S):
            # Send requests until each old worker has saved a shard, which shows that it is ending.
            while not self.pids <= {row.pid for row in self.journal_rows("save")[saves_before:]}:
                pid = await self.get_pid(grow)
                brings_recycling_closer = pid in self.pids and not self.server.recycles_by_memory
                if not brings_recycling_closer:
                    await asyncio.sleep(0.1)
        await self._wait_for_replacements()

    async def evict(self):
        """Evict each worker in turn. Both processes keep serving."""

        async def has_rejoined(name):
            views = await self.operator.executors(NAMESPACE)
            return name in {view.executor for view in views if not view.evicted}

        for view in await self.operator.executors(NAMESPACE):
            await self.operator.evict_executor(NAMESPACE, view.executor, reason="test")
            await until(functools.partial(has_rejoined, view.executor), WAIT_S)
        assert await self.wait_for_worker_pids() == self.pids

    async def _wait_for_replacements(self):
        await until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in self.pids), WAIT_S)
        self.pids = await self.wait_for_worker_pids()


class Step(NamedTuple):
    end_workers: Callable  # a method of `Service`
    has_open_work: bool = False  # streams, WebSockets, polls and background tasks


# Starting a server is the main cost, so each case has several steps. The last one ends the server.
EVICT = [Step(Service.evict), Step(Service.evict, has_open_work=True), Step(Service.stop)]
RELOAD = [
    Step(Service.reload),
    Step(Service.reload, has_open_work=True),
    Step(Service.stop, has_open_work=True),
]
RECYCLE = [
    Step(Service.recycle),
    Step(Service.recycle, has_open_work=True),
    Step(Service.interrupt),
]


def list_cases():
    for name, server in SERVERS.items():
        yield pytest.param(server, "", EVICT, id=f"{name}-evict")
        if name == "daphne":  # has no supervisor, so it can neither reload nor recycle
            for stop in (Service.stop, Service.stop_in_turn):
                steps = [Step(stop, has_open_work=True)]
                yield pytest.param(server, "", steps, id=f"daphne-{stop.__name__}")
            yield pytest.param(server, "", [Step(Service.interrupt)], id="daphne-interrupt")
        else:
            yield pytest.param(server, server.reloading_options, RELOAD, id=f"{name}-reload")
            yield pytest.param(server, server.recycling_options, RECYCLE, id=f"{name}-recycle")


@pytest.fixture
async def service(workers: WebWorkers, servers: Servers):
    """The servers run as processes. `workers` supplies only the coordinator node."""
    servers.endpoints = workers.endpoints[0]
    # A new connection for each request, so that both workers get some.
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(connector=connector, raise_for_status=True) as http:
        yield Service(servers, workers.operator, http)


@pytest.mark.parametrize(("server", "options", "steps"), list(list_cases()))
async def test_saved_counts_equal_acknowledged_counts(service: Service, server, options, steps):
    await service.start(server, options)
    for step in steps:
        await service.increment_and_divide_keys()
        if step.has_open_work:
            await asyncio.gather(*map(service.begin_work, KEYS))
        await step.end_workers(service)
        async with asyncio.timeout(WAIT_S):
            await asyncio.gather(*service.open_work)

    last_saved_counts = {row.key: row.count for row in service.journal_rows("save")}
    assert last_saved_counts == service.acknowledged
    rows = read_journal(service.servers.folder)
    for key in KEYS:
        actions = [row.action for row in rows if row.key == key and row.action != "poll"]
        # Loads and saves alternate: no two workers ever held the key at once.
        assert actions == ["load", "save"] * (len(actions) // 2), key

    # Both workers deregistered, and gunicorn did not have to kill one.
    assert await service.operator.executors(NAMESPACE) == []
    for log in map(service.servers.read_log, service.servers.urls):
        assert "WORKER TIMEOUT" not in log


OWNER, ALL_ROUTES = ("local", "forwarded"), ("local", "forwarded", "forwarding")
# The scenes of one act run together. The drain leaves "a" without keys for the second act.
ACTS = [
    [
        Scene("move", "a", Fleet.drain, OWNER),
        Scene("reload", "b", Fleet.reload, ALL_ROUTES),
        Scene("move past the limit", "impatient", Fleet.drain, OWNER),
    ],
    [
        Scene("stop of a forwarder", "a", Fleet.stop, ("forwarding",)),
        Scene("stop of the owner", "b", Fleet.stop, OWNER),
        Scene("crash", "impatient", Fleet.crash, ALL_ROUTES),
    ],
]


class Difference(NamedTuple):
    """A result that may be worse than without the middleware."""

    name: str  # of its row in the manual
    results: set[Result]
    applies: Callable[[Case], bool]


DIFFERENCES = [
    Difference(
        "WebSockets, and event streams opened with GET",
        {Result.RECONNECT},
        lambda case: case.kind in {"WebSocket", "GET event stream"},
    ),
    Difference(
        "Requests that run past the time limit",
        {Result.ERROR, Result.LOST},
        lambda case: case[:2] == ("move past the limit", "keyed") and case.kind != "plain",
    ),
]


async def play_all_scenes(fleets, acts):
    await asyncio.gather(*(fleet.start() for fleet in fleets))
    results = {}
    for scenes in acts:
        plays = list(itertools.product(fleets, scenes))
        requests = await asyncio.gather(*(fleet.prepare(scene) for fleet, scene in plays))
        for found in await asyncio.gather(
            *(fleet.play(scene, one) for (fleet, scene), one in zip(plays, requests, strict=True))
        ):
            results |= found
        if scenes is acts[0]:
            await asyncio.gather(*(fleet.undrain("impatient") for fleet in fleets))
    return results


@pytest.mark.timeout(480)
@pytest.mark.parametrize("name", SERVERS)
async def test_clients_are_no_worse_off_than_without_the_middleware(
    workers: WebWorkers, servers: Servers, name
):
    server, servers.endpoints = SERVERS[name], workers.endpoints[0]
    server.install_advised_release(servers.folder)
    for mode in ("keyed", "sticky"):
        policy = {"initial_hold_s": 0.0, "balancer": {"mode": "off"}}
        await workers.operator.create_namespace(mode, policy=policy)
        await workers.cluster.close_claim_window(mode)
    acts = [[one for one in act if (name, one.name) != ("daphne", "reload")] for act in ACTS]
    connector = aiohttp.TCPConnector(force_close=True, limit=0)
    async with aiohttp.ClientSession(connector=connector) as http:
        modes = ("bare", "keyed", "sticky")
        fleets = [Fleet(mode, server, servers, workers.operator, http) for mode in modes]
        results = await play_all_scenes(fleets, acts)

    worse, seen = {}, set()
    for case, result in results.items():
        if result > (bare := results[case._replace(mode="bare", route="local")]):
            listed = {
                one.name for one in DIFFERENCES if result in one.results and one.applies(case)
            }
            seen |= listed
            if not listed:
                worse[", ".join(case)] = f"{result.name} instead of {bare.name}"
    assert worse == {}
    # The comparison means something only if the scenes do what they say.
    for kind in KINDS:
        assert results["move", "bare", "local", kind] is Result.COMPLETE
        assert results["crash", "bare", "local", kind] is not Result.COMPLETE
    assert seen == {difference.name for difference in DIFFERENCES}


def test_the_manual_lists_the_same_differences():
    section = (ROOT / "docs/web/web.md").read_text().partition("\n| Worse with the middleware |")[2]
    rows = section.partition("\n\n")[0].splitlines()[2:]
    assert [row.split("|")[1].strip() for row in rows] == [one.name for one in DIFFERENCES]
