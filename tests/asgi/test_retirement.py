"""Requests through `ShardMiddleware` while shards are retired for being idle or finished.

`pair` has web workers "a" and "b", of which "a" owns the key "x". `via` is the worker that receives
a request. `events` records "start" and "stop" of each shard's state.

`pair.json(via, path)` sends a GET, by default for `/k/x`, and returns the "shard" and "worker" that
served it. `fleet` is the same harness before any worker starts; worker "b" joins as the executor
"b-0". A shard is retired after `idle_shard_ttl_s` without use, or when it calls `finish()`.
`max_shards` limits how many shards exist at once.
"""

import asyncio

import pytest

from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long


async def test_requests_wait_for_room_below_max_shards_and_for_idle_shards_to_be_recreated(pair):
    # Ten keys compete for four shards, so some requests must wait until an idle shard is retired.
    await pair.operator.change_policy(NAMESPACE, {"idle_shard_ttl_s": 0.5, "max_shards": 4})

    async def visit(number):
        """Request one key twice, with a pause in which its shard may be retired as idle."""
        for via in "ab":
            assert (await pair.json(via, f"/k/r{number}"))["shard"] == f"r{number}"
            await asyncio.sleep(0.5 + number * 0.03)

    await asyncio.gather(*map(visit, range(10)))
    await until(lambda: pair.events.count("start") == pair.events.count("stop"))
    # "x" and the ten keys make 11 starts, so at least one shard was created again.
    assert pair.events.count("start") > 11
    async with pair.http.get(f"{pair.endpoints[0]}/metrics") as response:
        assert f'ended_total{{namespace="{NAMESPACE}",reason="idle"}}' in await response.text()


async def test_an_open_websocket_keeps_its_shard(pair):
    async with pair.http.ws_connect(pair.url("b", "/k/x/ws")):
        await pair.operator.change_policy(NAMESPACE, {"idle_shard_ttl_s": 0.5})
        await asyncio.sleep(2)
        assert "stop" not in pair.events
    await until(lambda: "stop" in pair.events)


@pytest.mark.parametrize("via", ["a", "b"])
async def test_a_shard_that_calls_finish_while_starting_still_serves_the_request(fleet, via):
    async def state(shard):
        fleet.events.append("start")
        shard.finish()
        yield

    await fleet.start("a", state=state)
    await fleet.start("b", state=state)
    # With "b" cordoned, the shard must start on "a".
    await fleet.operator.cordon_executor(NAMESPACE, "b-0", reason="test")
    assert (await fleet.json(via))["worker"] == "a"
    # One start was enough: the shard was not retired and created again for the request.
    assert fleet.events == ["start"]
