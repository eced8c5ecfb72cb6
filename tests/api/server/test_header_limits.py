"""The time and size limits on request headers, on a connection that is reused.

They apply again after a first request, whether that took the fast path or the ordinary path. The
bytes of a body never count toward the size limit.
"""

import asyncio
import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop

from coordinator.api.server.connection import HEADER_BYTES_MAX
from tests.api.client import ready_node_and_client
from tests.api.namespaces import create_namespace_with_owned_shard
from tests.api.raw_http import (
    encode_get,
    encode_heartbeat,
    raw_connection,
    read_ids_of_ok_responses,
    via_ordinary_path,
)
from tests.waiting import PATIENCE_S


@contextlib.asynccontextmanager
async def connect_to_new_node(header_timeout_s: float):
    """Yield the path of a namespace in which e1 owns the shard "7", and a raw connection."""
    limits = f"[limits]\nheader_timeout_s = {header_timeout_s}"
    async with ready_node_and_client(limits) as (node, api):
        ns_path = await create_namespace_with_owned_shard(api)
        async with raw_connection(node) as (reader, writer), asyncio.timeout(PATIENCE_S):
            yield ns_path, reader, writer


@pytest.mark.heavy
@pytest.mark.parametrize("first_request", ["fast", "ordinary"])
@pytest.mark.parametrize(
    ("timeout_s", "fields"),
    [(0.5, b""), (60.0, b"A: %s\r\n" % (b"a" * 4000) * 9)],
    ids=["too slow", "too large, with nine fields of 4 KB"],
)
async def test_an_unfinished_second_header_closes_the_connection(first_request, timeout_s, fields):
    async with connect_to_new_node(timeout_s) as (ns_path, reader, writer):
        path = f"{ns_path}/shards/7/owner"
        if first_request == "ordinary":
            path = via_ordinary_path(path)
        writer.write(encode_get(path, request_id="first"))
        assert await read_ids_of_ok_responses(reader, count=1) == ["first"]
        writer.write(b"GET / HTTP/1.1\r\n" + fields)
        assert await reader.read() == b""


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_large_bodies_are_not_counted_as_headers(run):
    async def scenario():
        sequences = itertools.count(2)  # e1 joined with heartbeat 1
        async with connect_to_new_node(header_timeout_s=30.0) as (ns_path, reader, writer):

            def heartbeat(request_id: str, body_bytes: int) -> bytes:
                return encode_heartbeat(
                    ns_path, sequence=next(sequences), request_id=request_id, body_bytes=body_bytes
                )

            for size in (20 * HEADER_BYTES_MAX, HEADER_BYTES_MAX + 1):
                writer.write(heartbeat("a", size))
                assert await read_ids_of_ok_responses(reader, count=1) == ["a"]
                # Pipelined, so that one read can hold the end of a body and the next header.
                writer.write(heartbeat("b", size) + heartbeat("c", size))
                assert await read_ids_of_ok_responses(reader, count=2) == ["b", "c"]

    with ThreadPoolExecutor(1) as pool:  # leaves this thread's event loop to the other tests
        pool.submit(run, scenario()).result()
