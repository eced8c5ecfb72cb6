"""Code shared by the examples: argument parsing, and an HTTP server."""

import argparse
import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from aiohttp import web

from shard_coordinator import Executor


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
    """Serve the application on a loopback port, and yield its address."""
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        host, bound = runner.addresses[0][:2]
        yield f"{host}:{bound}"
    finally:
        await runner.cleanup()


async def until_signalled(executor: Executor, address: str) -> None:
    """Print a ready line, then wait for SIGTERM or SIGINT."""
    print(f"ready {executor.name} http://{address}", flush=True)  # noqa: T201
    await executor.run_until_signalled()


def main(service: Callable[[Arguments], Awaitable[None]], about: str | None) -> None:
    """Parse the command line and run the service."""

    async def run() -> None:
        await service(parse_arguments(about))

    asyncio.run(run())
