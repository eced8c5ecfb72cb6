"""`ShardMiddleware` under CPU-bound requests: it keeps the event loop running, and measures load.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers.events` lists what the shards and handlers of all workers did.

`workers.start(NAME, owning_key=KEY)` also requests that key, so that the first worker owns it. The
`burn-cpu-` routes compute for `cpu_s` seconds.
"""

import asyncio

import pytest

from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long


@pytest.mark.parametrize("via", ["a", "b"])
async def test_a_backlog_of_cpu_bound_requests_lets_other_tasks_run(workers: WebWorkers, via):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    # The handler records "handler ran", and schedules a callback that records "loop iterated".
    path = "/k/x/burn-cpu-on-loop?cpu_s=0.03"
    await asyncio.gather(*(workers.get_json(path, via=via) for _ in range(8)))
    assert workers.events == ["shard started"] + ["handler ran", "loop iterated"] * 8


@pytest.mark.parametrize("route", ["burn-cpu-on-loop", "burn-cpu-in-thread"])
async def test_cpu_is_charged_to_the_shard_that_used_it(workers: WebWorkers, route):
    await workers.start("a")

    async def send_requests_and_compare_loads():
        await workers.get_json(f"/k/hot/{route}?cpu_s=0.05", via="a")
        await workers.get_json(f"/k/cold/{route}?cpu_s=0", via="a")
        hot = await workers.operator.shard(NAMESPACE, "hot")
        cold = await workers.operator.shard(NAMESPACE, "cold")
        return hot.load and cold.load and hot.load > 3 * cold.load

    await until(send_requests_and_compare_loads)
