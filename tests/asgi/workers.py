"""Runs web workers under real uvicorn servers in the test's process.

A *worker* is one instance of an application with `ShardMiddleware`, and joins as one executor. The
middleware takes a shard key from each request, here from the path `/k/KEY`, and serves the request
or forwards it to that shard's owner. Tests get a `WebWorkers` from the `workers` fixture, with a
real node (`cluster`), an `operator` of it and an aiohttp session (`http`).
"""

import asyncio
import contextlib
from typing import NamedTuple

import uvicorn

from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.worker.worker import Worker
from tests.asgi.service import build_app
from tests.client.cluster import NAMESPACE
from tests.ports import free_port
from tests.waiting import until


def executor_name(worker, number=0):
    """The middleware appends a number to a worker's name, and counts from 0 on each machine."""
    return f"{worker}-{number}"


class ServerWithoutSignals(uvicorn.Server):
    """A uvicorn server that leaves the test process's signal handlers alone."""

    capture_signals = staticmethod(contextlib.nullcontext)


class RunningServer(NamedTuple):
    server: uvicorn.Server
    task: asyncio.Task


class WebWorkers:
    """Starts, stops and sends requests to workers by name. `via` names the one that is contacted.

    `events` records what all their applications and shards do, in order. `workers[name]` is the
    middleware's own `Worker` object.
    """

    def __init__(self, cluster, operator, http):
        self.cluster, self.operator, self.http = cluster, operator, http
        self.endpoints = cluster.endpoints
        self.events = []
        self.slow_requests_may_end = asyncio.Event()
        """The test application's slow route responds only once this is set."""
        self._servers: dict[str, RunningServer] = {}
        self._workers: dict[str, Worker] = {}

    def __getitem__(self, name) -> Worker:
        return self._workers[name]

    def create_worker(self, settings, *arguments):
        """Stands in for the middleware's `Worker` class, so that tests can reach the instances."""
        self._workers[settings.name] = Worker(settings, *arguments)
        return self._workers[settings.name]

    async def record_start_and_stop(self, _shard):
        """A generator for the middleware's `state` option."""
        self.events.append("shard started")
        yield
        self.events.append("shard stopped")

    def join_options(self, name):
        """Return the middleware options with which a worker joins the test's namespace."""
        return {"namespace": NAMESPACE, "endpoints": self.endpoints, "name": name}

    def build_app(self, name):
        """Return the standard test application, without the middleware."""
        return build_app(name, self.events, self.slow_requests_may_end)

    async def start(self, worker, *, owning_key=None, lifespan="on", **options):
        """Start a worker with the standard test application. `options` go to the middleware.

        With `owning_key`, request that key, so that the first worker to start becomes its owner.
        """
        defaults = self.join_options(worker) | {
            "key": "/k/{key}",
            "state": self.record_start_and_stop,
            "ready_path": "/readyz",
        }
        app = self.build_app(worker)
        app.add_middleware(ShardMiddleware, **defaults | options)
        await self.serve(worker, app, lifespan=lifespan)
        if owning_key is not None:
            assert await self.who_serves(f"/k/{owning_key}", via=worker) == worker

    async def serve(self, name, app, **options):
        """Serve any ASGI application as the worker `name`. `options` go to uvicorn."""
        options = {"ws": "websockets-sansio", "lifespan": "on"} | options
        config = uvicorn.Config(app, port=free_port(), log_config=None, **options)
        server = ServerWithoutSignals(config)
        self._servers[name] = RunningServer(server, asyncio.create_task(server.serve()))
        await until(lambda: server.started, within_s=30)

    async def stop(self, name):
        server, task = self._servers.pop(name)
        server.should_exit = True
        await task
        if name in self._workers:
            await self._workers[name].close()  # needed without a lifespan

    async def stop_all(self):
        self.slow_requests_may_end.set()
        for name in list(self._servers):
            await self.stop(name)

    def url(self, path, *, via):
        return f"http://127.0.0.1:{self._servers[via].server.config.port}{path}"

    def open_response(self, path, *, via, **options):
        """Send a GET and leave the body unread. Use it with `await` or `async with`."""
        return self.http.get(self.url(path, via=via), **options)

    def open_websocket(self, path, *, via, **options):
        return self.http.ws_connect(self.url(path, via=via), **options)

    async def get(self, path, *, via, **options):
        async with self.open_response(path, via=via, **options) as response:
            await response.read()
            return response

    async def post_json(self, path, *, via, **options):
        """Send a POST, assert a 200, and return the response's JSON body."""
        async with self.http.post(self.url(path, via=via), **options) as response:
            assert response.status == 200
            return await response.json()

    async def get_json(self, path, *, via, **options):
        """Send a GET, assert a 200, and return the JSON body."""
        response = await self.get(path, via=via, **options)
        assert response.status == 200
        return await response.json()

    async def who_serves(self, path, *, via, **options):
        """Send a GET, and return the name of the worker whose application responded."""
        return (await self.get_json(path, via=via, **options))["worker"]

    async def wait_for_event(self, event, count=1):
        await until(lambda: self.events.count(event) >= count)

    async def begin_handoff(self, key, *, to):
        """Request a move to the worker `to`, without waiting for the shard to arrive."""
        await self.operator.move_shard(NAMESPACE, key, to=executor_name(to), reason="test")
