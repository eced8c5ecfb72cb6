"""A key in the middleware's `always` option runs on one worker, without any request.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers.events` lists what the shards and handlers of all workers did.
`workers[NAME]` is the middleware's internal `Worker`.
"""

import asyncio

import pytest

from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until


@pytest.mark.long
async def test_an_always_key_is_never_idle_and_moves_when_its_worker_stops(workers: WebWorkers):
    await workers.operator.change_policy(NAMESPACE, {"idle_shard_ttl_s": 2})
    await workers.start("a", always=["cron"])
    await until(lambda: workers.events == ["shard started"])
    await workers.start("b", always=["cron"])
    epoch = workers["a"].executor.owned("cron").epoch

    # An ordinary shard ends after the idle TTL, while "cron" keeps its assignment.
    await workers.get_json("/k/ordinary", via="a")
    await workers.wait_for_event("shard stopped")
    assert (await workers.operator.shard(NAMESPACE, "cron")).epoch == epoch

    workers.events.clear()
    await workers.stop("a")
    await until(lambda: workers["b"].executor.owned("cron"))
    workers.events.remove("app shut down")  # the end of the lifespan of worker a
    assert workers.events == ["shard stopped", "shard started"]


@pytest.mark.long
async def test_an_always_key_is_recreated_after_a_deletion_but_stays_parked(workers: WebWorkers):
    await workers.start("a", always=["cron"])
    await workers.wait_for_event("shard started")
    await workers.operator.retire_shard(NAMESPACE, "cron")
    await until(lambda: workers.events == ["shard started", "shard stopped", "shard started"])

    workers.events.clear()
    await workers.operator.drain_shard(NAMESPACE, "cron", reason="test")  # parks it
    await workers.wait_for_event("shard stopped")
    await asyncio.sleep(1)  # the worker checks for missing `always` shards every 0.25 s
    assert workers.events == ["shard stopped"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"always": "cron"}, r"such as \['cron'\]"),
        ({"always": [""]}, "1 to 256 bytes"),
        ({"always": ["cron"], "shard_count": 4}, "shard_count"),
    ],
)
def test_invalid_always_keys_are_refused(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        ShardMiddleware(None, namespace="jobs", key="/k/{key}", **options)
