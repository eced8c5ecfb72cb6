"""Takes worker processes through a drain, a kill and an outage of their database or broker."""

import asyncio
import contextlib
import signal
from urllib.parse import urlsplit

from shard_coordinator import Operator
from tests.ports import free_port
from tests.recipes.load_balancer import copy_stream
from tests.waiting import until

OUTAGE_S = 8  # longer than a slow job
PATIENCE_S = 120
POLICY = {"balancer": {"mode": "off"}, "initial_hold_s": 0}


class Line:
    """Relays connections from `url` to a server on loopback. The test can still reach that."""

    def __init__(self, server_url):
        self._server_port, self._port = urlsplit(server_url).port, free_port()
        self.url = server_url.replace(f":{self._server_port}", f":{self._port}")
        self._relays = set()

    async def __aenter__(self):
        await self.open()
        return self

    async def __aexit__(self, *_error):
        await self.cut()

    async def open(self):
        self._listener = await asyncio.start_server(self._accept, "127.0.0.1", self._port)

    async def cut(self):
        """Close all connections, and refuse new ones."""
        self._listener.close()
        self._listener.abort_clients()
        for task in self._relays:
            task.cancel()
        await asyncio.gather(*self._relays, return_exceptions=True)

    def _accept(self, reader, writer):
        self._relays.add(asyncio.create_task(self._relay(reader, writer)))

    async def _relay(self, from_client, to_client):
        with contextlib.closing(to_client):
            from_server, to_server = await asyncio.open_connection("127.0.0.1", self._server_port)
            with contextlib.closing(to_server):
                await asyncio.gather(
                    copy_stream(from_client, to_server), copy_stream(from_server, to_client)
                )


async def live_through_faults(servers, namespace, line, start, wait_for_work_on, *, begin_job=None):
    """Drain the worker "a", and kill "b". Then "a" works again, and loses its `line` for a while.

    `start(name)` starts a worker's process. `wait_for_work_on(name)` waits until that worker has
    done new work for all tenants. `begin_job()` makes the kill and the outage interrupt a job.
    """

    async def active():
        views = await operator.executors(namespace)
        return [view.executor for view in views if view.status == "active"]

    async def have_both_joined():
        return len(await active()) == 2

    async with Operator(servers.endpoints, timeout_s=60) as operator:
        await start("a")
        await wait_for_work_on("a")
        (first,) = await active()
        await start("b")
        await until(have_both_joined, PATIENCE_S)
        await operator.drain_executor(namespace, first, reason="test")
        await wait_for_work_on("b")
        await operator.undrain_executor(namespace, first)

    if begin_job:
        await begin_job()
    await servers.processes.kill("b")
    await wait_for_work_on("a")

    if begin_job:
        await begin_job()
    await line.cut()
    await asyncio.sleep(OUTAGE_S)
    await line.open()
    await wait_for_work_on("a")


async def leave(servers, name):
    servers.processes.send_signal(name, signal.SIGTERM)
    assert await servers.processes.running[name].wait() == 0, servers.read_log(name)
    assert "shards_not_saved" not in servers.read_log(name)
