"""Requests through `ShardMiddleware` while shards are retired for being idle or finished.

A shard is retired after `idle_shard_ttl_s` without use, or when it calls `finish()`. `max_shards`
limits how many shards exist at once.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers.events` lists what the shards and handlers of all workers did.

A request for "/k/KEY" goes to the shard KEY, whose start runs the `state` generator up to its
`yield`.
"""

import asyncio

import pytest

from shard_coordinator.asgi.serving import local_shards as local
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long


async def test_requests_wait_for_room_below_max_shards_and_for_idle_shards_to_be_recreated(
    workers: WebWorkers,
):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    # Ten keys compete for four shards, so some requests must wait until an idle shard is retired.
    await workers.operator.change_policy(NAMESPACE, {"idle_shard_ttl_s": 0.5, "max_shards": 4})

    async def visit(number):
        """Request one key twice, with a pause in which its shard may be retired as idle."""
        for via in "ab":
            assert (await workers.get_json(f"/k/r{number}", via=via))["shard"] == f"r{number}"
            await asyncio.sleep(0.5 + number * 0.03)

    await asyncio.gather(*map(visit, range(10)))
    await until(
        lambda: workers.events.count("shard started") == workers.events.count("shard stopped")
    )
    # "x" and the ten keys make 11 starts, so at least one shard was created again.
    assert workers.events.count("shard started") > 11
    async with workers.http.get(f"{workers.endpoints[0]}/metrics") as response:
        assert f'ended_total{{namespace="{NAMESPACE}",reason="idle"}}' in await response.text()


async def test_the_idle_timeout_of_the_middleware_ends_keys_that_were_not_declared(
    workers: WebWorkers,
):
    await workers.operator.declare_shards(NAMESPACE, ["declared"])
    await workers.start("a", idle_timeout_s=0.5)
    for key in ("declared", "x"):
        await workers.get_json(f"/k/{key}", via="a")
    await until(lambda: list(workers["a"].executor.running()) == ["declared"])
    assert await workers.who_serves("/k/declared", via="a") == "a"
    assert workers.events == ["shard started", "shard started", "shard stopped"]


@pytest.mark.parametrize("idle_timeout_s", [None, 600])
async def test_keys_that_pile_up_without_a_timeout_cause_one_warning(
    workers: WebWorkers, idle_timeout_s, monkeypatch, caplog
):
    monkeypatch.setattr(local, "KEYS_BEFORE_WARNING", 3)
    await workers.start("a", idle_timeout_s=idle_timeout_s)
    for key in range(3):
        await workers.get_json(f"/k/{key}", via="a")
    await asyncio.sleep(0.6)  # the worker checks four times a second
    await until(lambda: idle_timeout_s or "keys_pile_up" in caplog.text)
    assert caplog.text.count("keys_pile_up keys=3") == (idle_timeout_s is None)


async def test_an_open_websocket_keeps_its_shard(workers: WebWorkers):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    async with workers.open_websocket("/k/x/ws", via="b"):
        await workers.operator.change_policy(NAMESPACE, {"idle_shard_ttl_s": 0.5})
        await asyncio.sleep(2)  # four times the idle timeout
        assert "shard stopped" not in workers.events
    await workers.wait_for_event("shard stopped")


@pytest.mark.parametrize("via", ["a", "b"])
async def test_a_shard_that_calls_finish_while_starting_still_serves_the_request(
    workers: WebWorkers, via
):
    async def state(shard):
        workers.events.append("shard started")
        shard.finish()
        yield

    await workers.start("a", state=state)
    await workers.start("b", state=state)
    # With "b" cordoned, the shard must start on "a".
    await workers.operator.cordon_executor(NAMESPACE, executor_name("b"), reason="test")
    assert await workers.who_serves("/k/x", via=via) == "a"
    # One start was enough: the shard was not retired and created again for the request.
    assert workers.events == ["shard started"]
