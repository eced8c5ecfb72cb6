"""A program's own transport: HTTP between routers and owners.

"Write a transport" in docs/workers/transport.md shows the code below, and explains it.
"""

import io
import uuid
from typing import Final

import aiohttp
import msgspec
from aiohttp import web

from shard_coordinator import Misdirected, OutcomeUnknown

MEANT_FOR: Final = "X-Meant-For"
BODY_BYTES_MAX: Final = 8 << 20  # a front end accepts 1 MiB, which can grow when encoded again


def unique_address(host_and_port: str) -> str:
    """Return an executor's address. A later process on the same port gets another one."""
    return f"{uuid.uuid4().hex[:12]}@{host_and_port}"


def open_session() -> aiohttp.ClientSession:
    """Return the session for `send`."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0),  # or a frozen owner would hold every connection
        timeout=aiohttp.ClientTimeout(total=30, connect=1),  # a lost machine does not refuse
        middlewares=[_classify_errors],
    )


async def _classify_errors(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    try:
        return await handler(request)
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise Misdirected(f"nothing was sent: {error}") from error
    except aiohttp.ClientError as error:  # outside a middleware, aiohttp would repeat a GET first
        raise OutcomeUnknown(f"the request may have run: {error}") from error


async def send(
    http: aiohttp.ClientSession, address: str, path: str, body: bytes = b"", method: str = "POST"
) -> tuple[int, bytes]:
    """Return the response's status and body. Raises `Misdirected` only if nothing has run."""
    url, headers = f"http://{address.rpartition('@')[2]}{path}", {MEANT_FOR: address}
    async with http.request(
        method, url, data=io.BytesIO(body), headers=headers, allow_redirects=False
    ) as response:
        if response.status == 421:
            raise Misdirected(await response.text())
        return response.status, await response.read()


def check_receiver(request: web.Request, own_address: str) -> None:
    """Respond with 421 if the request is meant for a process that had this port before."""
    if request.headers.get(MEANT_FOR) != own_address:
        raise web.HTTPMisdirectedRequest(text="another process has this port now")


async def post_batch(
    http: aiohttp.ClientSession, address: str, batch: object
) -> list[str | dict[str, str]]:
    """Send a batch to POST /batch, and return its receipt."""
    status, body = await send(http, address, "/batch", msgspec.json.encode(batch))
    if status != 200:
        raise OutcomeUnknown(f"{address} responded with {status}: {body[:200]!r}")
    return msgspec.json.decode(body, type=list[str | dict[str, str]])


async def read_batch[T](request: web.Request, own_address: str, kind: type[T]) -> T:
    """Return what `post_batch` has sent."""
    check_receiver(request, own_address)
    body = await request.clone(client_max_size=BODY_BYTES_MAX).read()
    return msgspec.json.decode(body, type=kind)
