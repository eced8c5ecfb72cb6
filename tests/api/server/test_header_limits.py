"""The time and size limits on request headers, on a connection that is reused.

They apply again after a first request, whether that took the fast path or the ordinary path. The
bytes of a body never count toward the size limit.

`encode_get(path, id)` builds a request with that request ID, and `read_ids_of_ok_responses` reads
successful responses and returns their IDs. `via_ordinary_path(path)` percent-encodes one letter,
which forces the ordinary path.
"""

import asyncio
import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop

from coordinator.api.server.connection import HEADER_BYTES_MAX
from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.raw_http import (
    encode_get,
    raw_connection,
    read_ids_of_ok_responses,
    via_ordinary_path,
)


@contextlib.asynccontextmanager
async def connected(header_timeout_s: float):
    """Yield a namespace with one owned shard, and a raw connection to its node."""
    settings = cluster_settings(extra_toml=f"[limits]\nheader_timeout_s = {header_timeout_s}")
    async with running_nodes(*settings) as (node,), api_client(node) as api:
        await wait_until_ready(api)
        ns_path = await api.create_namespace()
        await api.join(ns_path, "e1")
        await api.look_up_owner(ns_path, "7")
        async with raw_connection(node) as (reader, writer), asyncio.timeout(20):
            yield ns_path, reader, writer


@pytest.mark.parametrize("encode_path", [str, via_ordinary_path], ids=["fast", "ordinary"])
@pytest.mark.parametrize(("timeout_s", "fields"), [(0.5, 0), (30.0, 9)], ids=["slow", "large"])
async def test_an_unfinished_second_header_closes_the_connection(encode_path, timeout_s, fields):
    """It exceeds either the timeout of 0.5 s, or the size limit with nine fields of 4 KB."""
    async with connected(timeout_s) as (ns_path, reader, writer):
        writer.write(encode_get(encode_path(f"{ns_path}/shards/7/owner"), request_id="first"))
        assert await read_ids_of_ok_responses(reader, count=1) == ["first"]
        writer.write(b"GET / HTTP/1.1\r\n" + b"A: %s\r\n" % (b"a" * 4000) * fields)
        assert await reader.read() == b""


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_large_bodies_are_not_counted_as_headers(run):
    def heartbeat(ns_path: str, sequence: int, size: int) -> bytes:
        fields = {"incarnation": "e1-a", "sequence": sequence, "host": "h1", "address": "e1:1"}
        return (
            f"POST {ns_path}/executors/e1/heartbeat HTTP/1.1\r\nHost: 127.0.0.1\r\n"
            f"X-Request-Id: r{sequence}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {size}\r\n\r\n{json.dumps(fields).ljust(size)}"
        ).encode()

    async def scenario():
        async with connected(header_timeout_s=30.0) as (ns_path, reader, writer):
            # `first` is the sequence number of the first of three heartbeats with that body size.
            for first, size in ((10, 20 * HEADER_BYTES_MAX), (20, HEADER_BYTES_MAX + 1)):
                writer.write(heartbeat(ns_path, first, size))
                assert await read_ids_of_ok_responses(reader, count=1) == [f"r{first}"]
                # Pipelined, so that one read can hold the end of a body and the next header.
                writer.write(
                    heartbeat(ns_path, first + 1, size) + heartbeat(ns_path, first + 2, size)
                )
                assert await read_ids_of_ok_responses(reader, count=2) == [
                    f"r{first + 1}",
                    f"r{first + 2}",
                ]

    with ThreadPoolExecutor(1) as pool:  # leaves this thread's event loop to the other tests
        pool.submit(run, scenario()).result()
