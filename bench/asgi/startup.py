"""Times the first request and `--reload` against the development node."""

import asyncio
import time
from typing import Final

import aiohttp

from tests.rig.processes import free_ports
from tests.rig.results import Row, lower_is_better
from tests.rig.web_servers import WAIT_S, Servers

RELOADS: Final = 3


async def measure(servers: Servers, http: aiohttp.ClientSession) -> list[Row]:
    """Return the times beside those of the bare application."""
    bare = await _run(servers, http, "reload-bare")
    ours = await _run(servers, http, "reload", NAMESPACE="reload")
    return [
        lower_is_better(name, value, "s", "bare application", bare_value)
        for name, value, bare_value in zip(
            ("first_request", "reload_stall"), ours, bare, strict=True
        )
    ]


async def _run(
    servers: Servers, http: aiohttp.ClientSession, name: str, **variables: str
) -> tuple[float, float]:
    """Return the time from the command to the first response, and a reload's longest stall."""
    (port,) = free_ports(1)
    source = servers.folder / "edited.py"
    source.write_text("from bench.asgi.app import app\n")

    async def serving_worker() -> object:
        async with asyncio.timeout(WAIT_S):
            while True:
                try:
                    async with http.get(f"{servers.urls[name]}/tenants/acme") as response:
                        return (await response.json())["worker"]
                except aiohttp.ClientConnectionError:  # uvicorn is starting, or closed a connection
                    await asyncio.sleep(0.01)

    began_at = time.monotonic()
    await servers.start(
        name, port, "uvicorn", "edited:app", "--reload", f"--port={port}", **variables
    )
    worker = await serving_worker()
    first_s, stall_s = time.monotonic() - began_at, 0.0
    for _ in range(RELOADS):
        await asyncio.sleep(1.0)  # uvicorn misses an edit that follows its start too closely
        source.write_text(f"{source.read_text()}# edited\n")
        previous, responded_at = worker, time.monotonic()
        async with asyncio.timeout(WAIT_S):
            while worker == previous:
                await asyncio.sleep(0.01)
                worker = await serving_worker()
                now = time.monotonic()
                stall_s, responded_at = max(stall_s, now - responded_at), now
    await servers.stop(name)
    return first_s, stall_s
