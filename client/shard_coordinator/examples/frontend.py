"""Code shared by the examples: argument parsing, an HTTP server and request forwarding.

`Frontend.serve` shows how to use a `Switchboard` with aiohttp.
"""

import argparse
import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import aiohttp
from aiohttp import web

from shard_coordinator import (
    Executor,
    Misdirected,
    OutcomeUnknown,
    Router,
    Shard,
    Switchboard,
    Unavailable,
)
from shard_coordinator.examples.transport import (
    MEANT_FOR,
    check_receiver,
    open_session,
    send,
    unique_address,
)

MISDIRECTED: Final = 421
READY_TIMEOUT_S: Final = 30.0
"""How long to wait for the first routing table. A new namespace waits one lease (10 s by default)
before it assigns shards."""
ARRIVAL_S: Final = 2.0
"""How long a forwarded request waits for its shard to start in this process."""
FINISH_TIMEOUT_S: Final = 10.0
"""How long a move or an exit waits for running requests."""

Handler = Callable[[Shard], Awaitable[web.Response]]


@dataclass(frozen=True, slots=True)
class Arguments:
    """An example service's command-line arguments."""

    endpoints: Sequence[str]
    name: str
    port: int
    folder: Path


def parse_arguments(about: str | None) -> Arguments:
    """Parse the command line. The defaults match `make cluster`."""
    parser = argparse.ArgumentParser(description=about)
    endpoints = os.environ.get("SHARDCTL_ENDPOINTS", "http://127.0.0.1:7070")
    parser.add_argument("--endpoints", default=endpoints, help="comma-separated coordinator URLs")
    parser.add_argument("--name", required=True, help="a stable name for this process")
    parser.add_argument("--port", type=int, default=0, help="HTTP port (default: any free port)")
    parser.add_argument("--folder", type=Path, default=Path(), help="data folder")
    options = parser.parse_args()
    return Arguments(options.endpoints.split(","), options.name, options.port, options.folder)


@asynccontextmanager
async def serving(app: web.Application, port: int) -> AsyncIterator[str]:
    """Serve the application on a loopback port, and yield its address for an executor."""
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        host, bound = runner.addresses[0][:2]
        yield unique_address(f"{host}:{bound}")
    finally:
        await runner.cleanup()


class Frontend:
    """Accepts a request for any key, and handles or forwards it.

    The port is bound first, because the executor registers its address. Requests that arrive before
    the executor has joined, or after it has left, get a 503.
    """

    def __init__(self, name: str) -> None:
        self._name: Final = name
        self._address = ""
        self._switchboard: Switchboard | None = None
        self._requests: Final[set[asyncio.Future[None]]] = set()  # each is done when one has ended

    @asynccontextmanager
    async def open(self, executor: Executor, router: Router, address: str) -> AsyncIterator[None]:
        """Run the executor and router for the duration of the block."""
        self._address = address
        async with router, open_session() as self._peers:
            async with executor:
                await router.ready(timeout_s=READY_TIMEOUT_S)
                self._switchboard = Switchboard(executor, router)
                yield
            # Closing the session would lose the responses that other owners are about to send.
            self._switchboard = None
            if self._requests:
                await asyncio.wait(self._requests, timeout=FINISH_TIMEOUT_S)

    async def serve(self, request: web.Request, key: str, here: Handler) -> web.Response:
        """Call `here` if this process owns the shard, otherwise forward to the owner.

        A move waits for `here`.
        """
        has_ended = asyncio.get_running_loop().create_future()
        self._requests.add(has_ended)
        try:
            return await self._route(request, key, here)
        except (Unavailable, Misdirected) as error:
            if isinstance(error, Misdirected) and is_forwarded(request):
                return web.Response(status=MISDIRECTED, text=str(error))
            return web.Response(status=503, text=str(error), headers={"Retry-After": "1"})
        finally:
            self._requests.remove(has_ended)
            has_ended.set_result(None)

    async def _route(self, request: web.Request, key: str, work: Handler) -> web.Response:
        if (switchboard := self._switchboard) is None:
            raise Misdirected(f"{self._name} is starting or exiting")
        if is_forwarded(request):
            check_receiver(request, self._address)
            async with switchboard.serving(key, timeout_s=ARRIVAL_S) as shard:
                return await work(shard)
        body = await request.read()
        return await switchboard.call(
            key, work, lambda owner: self._forward(request, body, owner.address)
        )

    async def _forward(self, request: web.Request, body: bytes, address: str) -> web.Response:
        try:
            status, body = await send(self._peers, address, request.raw_path, body, request.method)
        except OutcomeUnknown, aiohttp.ClientError, TimeoutError:
            return web.Response(status=502, text="the owner was lost, and may have processed this")
        return web.Response(status=status, body=body)


def is_forwarded(request: web.Request) -> bool:
    """Whether another process has sent the request, which is then never forwarded again."""
    return MEANT_FOR in request.headers


async def until_signalled(executor: Executor, address: str) -> None:
    """Print a ready line, then wait for SIGTERM or SIGINT."""
    print(f"ready {executor.name} http://{address.rpartition('@')[2]}", flush=True)  # noqa: T201
    await executor.run_until_signalled()


def main(service: Callable[[Arguments], Awaitable[None]], about: str | None) -> None:
    """Parse the command line and run the service."""

    async def run() -> None:
        await service(parse_arguments(about))

    asyncio.run(run())
