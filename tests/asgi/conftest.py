"""Fixtures of the ASGI middleware tests.

A *worker* is one instance of an application with `ShardMiddleware`, and joins as one executor.
`fleet` and `pair` run workers under real uvicorn servers in the test's process, with a real node.
`servers` runs web servers as separate processes.
"""

import asyncio
import contextlib
import tempfile

import aiohttp
import pytest
import uvicorn

from shard_coordinator import Operator
from shard_coordinator.asgi import ShardMiddleware, middleware
from shard_coordinator.asgi.worker import Worker
from tests.asgi.service import build_app
from tests.client.cluster import NAMESPACE, InProcessCluster
from tests.ports import free_port
from tests.rig.web_servers import run_servers
from tests.waiting import until


class Server(uvicorn.Server):
    """A uvicorn server that leaves the test process's signal handlers alone."""

    capture_signals = staticmethod(contextlib.nullcontext)


class Fleet:
    """Workers by name. Worker "a" is the executor "a-0".

    `events` records what all their applications and shards do, in order. Requests to the `slow`
    route wait until `gate` is set.
    """

    def __init__(self, cluster, operator, http):
        self.cluster, self.operator, self.http = cluster, operator, http
        self.endpoints = cluster.endpoints
        self.events, self.servers, self.workers = [], {}, {}
        self.gate = asyncio.Event()

    async def state(self, shard):
        """The default `state` generator: records when a shard starts and stops."""
        self.events.append("start")
        yield f"state of {shard.key}"
        self.events.append("stop")

    async def start(self, worker, lifespan="on", **options):
        """Start a worker with the standard test application. `options` go to the middleware."""
        app = build_app(worker, self.events, self.gate)
        defaults = {"key": "/k/{key}", "state": self.state, "ready_path": "/readyz", "name": worker}
        defaults |= {"namespace": NAMESPACE, "endpoints": self.endpoints, "finish_timeout_s": 20}
        app.add_middleware(ShardMiddleware, **defaults | options)
        await self.serve(worker, app, lifespan=lifespan)

    async def serve(self, worker, app, **options):
        """Serve any ASGI application under the name `worker`. `options` go to uvicorn."""
        options = {"ws": "websockets-sansio", "lifespan": "on"} | options
        server = Server(uvicorn.Config(app, port=free_port(), log_config=None, **options))
        self.servers[worker] = server, asyncio.create_task(server.serve())
        await until(lambda: server.started, within_s=30)

    def create_worker(self, settings, *arguments):
        """Stands in for the middleware's `Worker` class, so that tests can reach the instances."""
        self.workers[settings.name] = Worker(settings, *arguments)
        return self.workers[settings.name]

    def worker(self, name):
        return self.workers[name]

    async def stop(self, name):
        worker = self.worker(name)
        server, task = self.servers.pop(name)
        server.should_exit = True
        await task
        await worker.close()  # needed without a lifespan

    def url(self, name, path):
        return f"http://127.0.0.1:{self.servers[name][0].config.port}{path}"

    async def get(self, name, path="/k/x", **options):
        async with self.http.get(self.url(name, path), **options) as response:
            await response.read()
            return response

    async def json(self, name, path="/k/x", **options):
        """Send a GET to the worker `name`, assert a 200, and return the JSON body."""
        response = await self.get(name, path, **options)
        assert response.status == 200
        return await response.json()

    async def move(self, to):
        """Start a handoff of the shard "x" to the worker `to`."""
        await self.operator.move_shard(NAMESPACE, "x", to=f"{to}-0", reason="test")


@pytest.fixture(autouse=True)
def own_worker_numbers(tmp_path_factory, monkeypatch):
    """Give each test its own temporary folder, where workers lock names such as "a-0"."""
    folder = str(tmp_path_factory.mktemp("t"))
    monkeypatch.setattr(tempfile, "tempdir", folder)
    monkeypatch.setenv("TMPDIR", folder)


@pytest.fixture
async def servers(tmp_path):
    async with run_servers(tmp_path) as servers:
        yield servers
        for name in servers.urls:
            print(f"--- {name}\n{servers.read_log(name)}")  # noqa: T201 - shown if the test fails


@pytest.fixture
async def fleet(monkeypatch):
    """A running node and a fleet without workers."""
    cluster = InProcessCluster(node_count=1)
    await cluster.start()
    async with Operator(cluster.endpoints) as operator, aiohttp.ClientSession() as http:
        policy = {"lease_ttl_s": 10.0, "handoff": {"release_timeout_s": 30.0}}
        await operator.change_policy(NAMESPACE, policy)
        fleet = Fleet(cluster, operator, http)
        monkeypatch.setattr(middleware, "Worker", fleet.create_worker)
        yield fleet
    fleet.gate.set()
    for name in list(fleet.servers):
        await fleet.stop(name)
    await cluster.stop()


@pytest.fixture
async def pair(fleet):
    """Workers "a" and "b", of which "a" owns the key "x"."""
    await fleet.start("a")
    await fleet.json("a")  # the first request creates the shard "x"
    await fleet.start("b")
    return fleet
