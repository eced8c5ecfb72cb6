"""`shardctl dashboard`, which finds a node for a browser, or relays to one that has no port."""

import asyncio
import contextlib
import hmac
import secrets
import socket
from typing import Final
from urllib.parse import quote

import click
from aiohttp import web

from shard_coordinator import errors
from shard_coordinator.cli.console import print_data, print_status
from shard_coordinator.cli.session import Session, build_command
from shard_coordinator.network import calls
from shard_coordinator.network.connection import ATTEMPT_TIMEOUT_S, default_transport
from shard_coordinator.network.endpoints import LOCAL
from shard_coordinator.network.race import first_result
from shard_coordinator.network.transport import TransportFailed

_TIMEOUT_S: Final = 90.0  # longer than any long poll
_HOP_HEADERS: Final = {"connection", "content-encoding", "content-length", "transfer-encoding"}


@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=0,
    help="Loopback port for local://. Default: any free port.",
)
async def dashboard(session: Session, port: int) -> None:
    """Print the dashboard's URL. With local://, serve it until interrupted.

    The URL names an endpoint that responds, or else the first. With local://, it is read-only,
    and contains a secret that keeps other users out.
    """
    namespace = session.settings.namespace
    fragment = f"#ns={quote(namespace, safe='')}" if namespace else ""
    if LOCAL not in session.settings.endpoints:
        print_data(f"{await _responding_endpoint(session)}/{fragment}")
        return
    await session.fetch(calls.cluster())
    prefix, transport = f"/{secrets.token_urlsafe()}/", default_transport([LOCAL], None)

    async def relay(request: web.BaseRequest) -> web.Response:
        given = request.raw_path[: len(prefix)].encode(errors="replace")
        if request.method != "GET" or not hmac.compare_digest(given, prefix.encode()):
            return web.Response(status=404, text="Open the URL that `shardctl dashboard` printed.")
        url = f"{LOCAL}/{request.raw_path.removeprefix(prefix)}"
        # With this header, the node refuses the lookups that create shards.
        headers = {"Sec-Fetch-Site": "cross-site"}
        try:
            found = await transport.request(
                "GET", url, headers=headers, body=None, timeout_s=_TIMEOUT_S
            )
        except TransportFailed as failure:
            return web.Response(status=502, text=str(failure))
        headers = {name: text for name, text in found.headers.items() if name not in _HOP_HEADERS}
        return web.Response(status=found.status, headers=headers, body=found.body)

    try:
        listening = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise click.UsageError(f"cannot listen on port {port}: {error.strerror}") from None
    async with contextlib.AsyncExitStack() as resources:
        resources.push_async_callback(transport.close)
        server = web.Server(relay, handler_cancellation=True, access_log=None)
        runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await runner.setup()
        resources.push_async_callback(runner.cleanup)
        await web.SockSite(runner, listening).start()
        print_data(f"http://127.0.0.1:{listening.getsockname()[1]}{prefix}{fragment}")
        print_status("serving the dashboard; press Ctrl-C to stop")
        await asyncio.Event().wait()


async def _responding_endpoint(session: Session) -> str:
    """Return the first endpoint to respond. If none does, a browser may still reach the first."""
    connection, failures = session.operator.connection, []
    timeout_s = min(session.settings.timeout_s, ATTEMPT_TIMEOUT_S)

    async def try_endpoint(url: str) -> str | None:
        try:
            await connection.send_to(url, calls.cluster(), timeout_s=timeout_s)
        except errors.Unauthenticated, errors.Forbidden:
            pass  # the page asks for a token by itself
        except errors.ShardCoordinatorError as error:
            failures.append(str(error))
            return None
        return url

    if found := await first_result(connection.endpoints, try_endpoint):
        return found
    session.warn([f"no node responded, so this URL may not work: {'; '.join(failures)}"])
    return connection.endpoints[0]


dashboard_command = build_command("dashboard", dashboard)
