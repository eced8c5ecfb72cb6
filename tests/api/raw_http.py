"""Helpers to send raw requests and to compare the fast path with the ordinary path.

The tests of the HTTP server use raw requests where they need control over the bytes on a
connection.
"""

import asyncio
import contextlib
import json
import re
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coordinator.api.app import FAST_PATH
from coordinator.node import Node
from tests.api.responses import ApiResponse
from tests.waiting import PATIENCE_S

VARYING_HEADERS = {"date", "x-request-id", "x-leader-contact-seconds"}


def count_fast_path_requests(node: Node, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Return live counts of the requests that the fast path "accepted" and "declined"."""
    counts: Counter[str] = Counter()
    fast_path = node.app[FAST_PATH]
    take = fast_path.take  # is offered a request, and returns None to decline it

    def take_and_count(*args: Any) -> Any:
        result = take(*args)
        counts["declined" if result is None else "accepted"] += 1
        return result

    monkeypatch.setattr(fast_path, "take", take_and_count)
    return counts


def via_ordinary_path(url: str) -> str:
    """Return an equivalent URL with one percent-encoded letter, which the fast path declines."""
    path, separator, query = url.partition("?")
    *start, next_to_last, last = path.split("/")
    encoded = f"%{ord(next_to_last[0]):02X}{next_to_last[1:]}"
    return "/".join([*start, encoded, last]) + separator + query


def comparable_parts(response: ApiResponse) -> tuple[int, bytes, dict[str, str]]:
    """Return the status, the body and the headers that do not vary between requests."""
    headers = {
        name: text for name, text in response.headers.items() if name.lower() not in VARYING_HEADERS
    }
    return response.status, response.raw, headers


def encode_get(path: str, *, request_id: str, host: str = "127.0.0.1") -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Request-Id: {request_id}\r\n\r\n".encode()


def encode_heartbeat(
    ns_path: str, *, sequence: int, request_id: str, address: str = "e1:1", body_bytes: int = 0
) -> bytes:
    """Return a heartbeat of e1, after `ApiClient.join`. Spaces pad its body to `body_bytes`."""
    fields = {"incarnation": "e1-a", "sequence": sequence, "host": "h1", "address": address}
    body = json.dumps(fields).ljust(body_bytes)
    return (
        f"POST {ns_path}/executors/e1/heartbeat HTTP/1.1\r\nHost: 127.0.0.1\r\n"
        f"X-Request-Id: {request_id}\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


@contextlib.asynccontextmanager
async def raw_connection(
    node: Node,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection(*node.settings.api_address)
    try:
        yield reader, writer
    finally:
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()


async def read_ids_of_ok_responses(reader: asyncio.StreamReader, count: int) -> list[str]:
    """Read `count` responses, assert that each is a 200, and return their request ids."""
    ids = []
    async with asyncio.timeout(PATIENCE_S):
        for _ in range(count):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            assert head.startswith("HTTP/1.1 200 "), head
            length = re.search(r"Content-Length: (\d+)", head)
            request_id = re.search(r"X-Request-Id: (\S+)", head)
            assert length is not None
            assert request_id is not None
            await reader.readexactly(int(length[1]))
            ids.append(request_id[1])
    return ids


async def send_and_read_until_closed(node: Node, *parts: bytes, pause_s: float = 0.0) -> bytes:
    """Send the parts on a new connection. Return what arrives before the node closes it."""
    async with raw_connection(node) as (reader, writer):
        for part in parts:
            writer.write(part)
            await writer.drain()
            await asyncio.sleep(pause_s)
        try:
            return await asyncio.wait_for(reader.read(), PATIENCE_S)
        except ConnectionResetError:
            return b""


def status_of(raw_response: bytes) -> int:
    """Return the status code from the first line of a response."""
    _version, status, *_ = raw_response.split()
    return int(status)
