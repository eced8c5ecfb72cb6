"""Helpers to send raw requests and to compare the fast path with the ordinary path."""

import asyncio
import contextlib
import re
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coordinator.api import FAST_PATH
from coordinator.node import Node
from tests.api.responses import ApiResponse

VARYING_HEADERS = {"date", "x-request-id", "x-leader-contact-seconds"}


def count_fast_path(node: Node, monkeypatch: pytest.MonkeyPatch) -> Counter[bool]:
    """Return live counts of the requests that the fast path accepts (True) and declines (False)."""
    counts: Counter[bool] = Counter()
    fast_path = node.app[FAST_PATH]
    take = fast_path.take

    def counting(*args: Any) -> Any:
        is_taken = take(*args)
        counts[is_taken is not None] += 1
        return is_taken

    monkeypatch.setattr(fast_path, "take", counting)
    return counts


def escaped(path: str) -> str:
    """Percent-encode one letter of a URL path, so that the fast path declines the request."""
    parts = path.split("/")
    parts[-2] = f"%{ord(parts[-2][0]):02X}{parts[-2][1:]}"
    return "/".join(parts)


def comparable(response: ApiResponse) -> tuple[int, bytes, dict[str, str]]:
    """Return the status, the body and the headers that do not vary between requests."""
    headers = {
        name: text for name, text in response.headers.items() if name.lower() not in VARYING_HEADERS
    }
    return response.status, response.raw, headers


def raw_get(path: str, name: str) -> bytes:
    """Return the bytes of a GET request whose request ID is `name`."""
    return f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Request-Id: {name}\r\n\r\n".encode()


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


async def read_request_ids(reader: asyncio.StreamReader, count: int) -> list[str]:
    """Read `count` responses, assert that each is a 200, and return their request ids."""
    ids = []
    async with asyncio.timeout(20):
        for _ in range(count):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            assert head.startswith("HTTP/1.1 200 "), head
            length = re.search(r"Content-Length: (\d+)", head)
            name = re.search(r"X-Request-Id: (\S+)", head)
            assert length is not None
            assert name is not None
            await reader.readexactly(int(length[1]))
            ids.append(name[1])
    return ids
