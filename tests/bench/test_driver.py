"""The HTTP driver counts responses and reports every failure."""

import random

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from bench.api import target
from bench.api.driver import FIRST_SEQUENCE, JSON, MSGPACK, Load, Request, drive
from coordinator.api.schemas.data_plane import HeartbeatRequest
from tests.bench.bare_server import make_app

HELD = {name: {"0": 7, "1": 8} for name in target.TYPICAL.names[:4]}


@pytest.fixture
async def bare():
    server = TestServer(make_app())
    await server.start_server()
    yield str(server.make_url(""))
    await server.close()


def task(url, connections):
    return Load(url, connections, seconds=0.2, warm_up_s=0.05)


@pytest.mark.parametrize("media", [JSON, MSGPACK])
async def test_heartbeats_count_their_sequence_up_and_are_all_answered(bare, media):
    requests = target.heartbeats(target.TYPICAL, HELD, random.Random(1), media)
    result = await drive(task(bare, requests))
    assert result.failed == 0
    assert result.responses_per_s > 0
    assert result.responses == result.last_sequence - FIRST_SEQUENCE
    assert result.responses >= result.responses_per_s * 0.2
    assert 0.0 < result.latency_p50_ms <= result.latency_p99_ms <= result.latency_p999_ms


@pytest.mark.parametrize("media", [JSON, MSGPACK])
async def test_a_heartbeat_is_encoded_in_its_media_type(media):
    ((request,), *_) = target.heartbeats(target.TYPICAL, HELD, random.Random(1), media)
    decoder = msgspec.json if media == JSON else msgspec.msgpack
    assert decoder.decode(request.body, type=HeartbeatRequest).shards.keys() == {"0", "1"}
    ((silent,), *_) = target.heartbeats(
        target.TYPICAL, HELD, random.Random(1), media, has_loads=False
    )
    assert decoder.decode(silent.body, type=HeartbeatRequest).shards is None


async def test_lookups_cycle_through_the_keys_of_each_connection(bare):
    result = await drive(task(bare, target.lookups(random.Random(1))[:4]))
    assert result.failed == 0
    assert result.last_sequence == FIRST_SEQUENCE


async def test_a_status_other_than_200_is_a_failure_with_an_example(bare):
    result = await drive(task(bare, [[Request("GET", "/nothing-here")]]))
    assert result.failed >= 1
    assert result.responses_per_s == 0.0
    assert "404" in result.example


async def driven_against(response):
    """Run the driver against a server that responds this way."""
    app = web.Application()
    app.router.add_get("/", response)
    server = TestServer(app)
    await server.start_server()
    try:
        return await drive(task(str(server.make_url("")), [[Request("GET", "/")]]))
    finally:
        await server.close()


async def test_a_fragmented_response_counts_once():
    async def slowly(request):
        response = web.StreamResponse(headers={"Content-Length": "6"})
        await response.prepare(request)
        await response.write(b"abc")
        await response.write(b"def")
        return response

    result = await driven_against(slowly)
    assert result.failed == 0
    assert result.responses > 1


async def test_a_chunked_response_counts_once():
    async def streamed(request):
        response = web.StreamResponse()
        response.enable_chunked_encoding()
        await response.prepare(request)
        await response.write(b"abc")
        await response.write_eof(b"def")
        return response

    result = await driven_against(streamed)
    assert result.failed == 0
    assert result.responses > 1
