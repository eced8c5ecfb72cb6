"""`ShardMiddleware` runs each request in the web worker that owns the key in its path, `/k/KEY`.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers.events` lists what the shards and handlers of all workers did.
Their application has these routes:

- `/k/KEY` describes the request as the application saw it.
- `/k/KEY/digest` returns the SHA-256 of the body.
- `/k/KEY/bytes` returns `count` blocks of 250 bytes, with the given `status`.
- `/k/KEY/stream` endlessly sends chunks of `size` bytes.
- `/k/KEY/fail` raises `Misdirected`.
- `/k/KEY/ws` is a WebSocket that records its close code.

`workers.start(NAME, owning_key=KEY)` also requests that key, so that the first worker owns it. The
middleware's `state` option is a generator that yields a shard's state when it starts.
"""

import asyncio
import hashlib
import random

import pytest

from tests.asgi.workers import WebWorkers, executor_name
from tests.waiting import until

pytestmark = pytest.mark.long
via_owner_and_via_other_worker = pytest.mark.parametrize("via", ["a", "b"])


@via_owner_and_via_other_worker
async def test_the_owner_sees_the_original_request(workers: WebWorkers, via):
    async def state(shard):
        yield f"state of {shard.key}"

    await workers.start("a", owning_key="x", state=state)
    await workers.start("b", state=state)
    headers = [
        ("x-tag", "1"),
        ("x-tag", "2"),
        ("x-forwarded-for", "192.0.2.7"),
        ("x-worker", executor_name("a")),  # used between workers; a client's has no effect
    ]
    # Each application has its worker's name as its title and in its lifespan state. The client's
    # address comes from x-forwarded-for, which uvicorn applies.
    assert await workers.get_json("/k/x?q=%26", via=via, headers=headers) == {
        "worker": "a",
        "app_title": "a",
        "lifespan_state": "a",
        "shard": "x",
        "state": "state of x",
        "client": "192.0.2.7",
        "url": workers.url("/k/x?q=%26", via=via),
        "x-tag": ["1", "2"],
    }


@via_owner_and_via_other_worker
async def test_a_key_is_optional_percent_decoded_and_validated(workers: WebWorkers, via):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    # This route has no key, and responds with the name of the worker that serves it.
    assert await workers.get_json("/plain", via=via) == via
    assert (await workers.get_json("/k/caf%C3%A9%20%3F", via=via))["shard"] == "café ?"
    too_long, with_nul = "x" * 257, "a%00b"
    for key in (too_long, with_nul):
        assert (await workers.get(f"/k/{key}", via=via)).status == 400


async def test_bodies_of_any_size_arrive_whole(workers: WebWorkers):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    for size, options in [(0, {}), (9, {}), (9, {"expect100": True}), (10**6, {"chunked": True})]:
        body = random.randbytes(size)
        digest = await workers.post_json("/k/x/digest", via="b", data=body, **options)
        assert digest == hashlib.sha256(body).hexdigest()
    async with workers.open_response("/k/x/bytes?count=20001", via="b") as response:
        assert await response.read() == bytes(range(250)) * 20001


async def test_a_stalled_client_pauses_only_its_own_stream(workers: WebWorkers):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    activity = workers["a"].executor.owned("x").activity  # measures how long "x" is idle
    async with workers.open_response("/k/x/stream?size=100000&pause_s=0", via="b"):
        # The client reads nothing. Wait until the endless stream produces no more chunks.
        chunks = -1
        while chunks != workers.events.count("chunk sent"):
            chunks = workers.events.count("chunk sent")
            assert chunks < 500  # 50 MB, more than the buffers on the way can hold
            await asyncio.sleep(0.2)
        assert await workers.who_serves("/k/x", via="b") == "a"
        assert activity.idle_s == 0  # the paused stream still uses the shard
    await until(lambda: activity.idle_s > 0)  # the disconnect reaches the owner


@via_owner_and_via_other_worker
async def test_a_request_that_reached_the_application_is_not_retried(
    workers: WebWorkers, via, caplog
):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    # 421 and `Misdirected` normally mean a wrong owner, but here the application produces them.
    assert (await workers.get("/k/x/bytes?count=1&status=421", via=via)).status == 421
    assert (await workers.get("/k/x/fail", via=via)).status == 500
    assert workers.events == ["shard started", "bytes called", "fail called"]
    assert "raised by the application" in caplog.text


async def test_a_clients_close_code_reaches_the_owner(workers: WebWorkers):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    socket = await workers.open_websocket("/k/x/ws", via="b")
    await socket.close(code=4001)
    await workers.wait_for_event("WebSocket closed with 4001")
