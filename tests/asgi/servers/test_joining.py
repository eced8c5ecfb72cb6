"""When a web worker joins its namespace as an executor, and under which name.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers.events` lists what the shards and handlers of all workers did.
`workers[NAME]` is the middleware's internal `Worker`. Its executor name is NAME plus a number,
which is the lowest that is free.

A *web worker* is an instance of an ASGI application whose `ShardMiddleware` joins as an executor. A
request for `/k/KEY` goes to the owner of the shard KEY. `start(NAME, owning_key=KEY)` also makes
that worker the owner of the shard KEY. The middleware's `state` option is a generator that sets up
and saves each shard's state, and the *lifespan* is ASGI's protocol for startup and shutdown.
"""

import asyncio

import pytest
from fastapi import FastAPI

from shard_coordinator import Executor
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.servers.lifespan import Lifespan
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.callback_log import noop
from tests.client.cluster import NAMESPACE
from tests.waiting import until


@pytest.mark.long
async def test_a_server_without_a_lifespan_joins_at_the_first_request(workers: WebWorkers):
    # Under uvicorn without a lifespan, the middleware accepts no `state` generator.
    await workers.start("a", lifespan="off", state=None)
    await asyncio.gather(workers.get_json("/k/x", via="a"), workers.get_json("/k/x", via="a"))
    assert len(await workers.operator.executors(NAMESPACE)) == 1


@pytest.mark.long
async def test_an_evicted_worker_stops_its_shards_and_joins_again(workers: WebWorkers):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    evicted = workers["a"].executor
    await workers.operator.evict_executor(NAMESPACE, executor_name("a"), reason="test")
    await until(lambda: workers["a"].executor is not evicted and workers["a"].is_ready)
    assert await workers.who_serves("/k/x", via="a") == await workers.who_serves("/k/x", via="b")
    assert workers.events[:3] == ["shard started", "shard stopped", "shard started"]
    assert not (await workers.operator.executor(NAMESPACE, executor_name("a"))).evicted


@pytest.mark.long
async def test_a_superseded_worker_takes_another_name(workers: WebWorkers):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    # Another executor joins under the name of worker "b".
    async with Executor(
        workers.endpoints, namespace=NAMESPACE, name=executor_name("b"), on_start=noop, on_stop=noop
    ):
        await until(lambda: workers["b"].executor.name == executor_name("b", number=1))
        assert await workers.who_serves("/k/x", via="b") == "a"


@pytest.mark.long
async def test_two_executors_with_one_address_are_logged(workers: WebWorkers, caplog):
    options = {"namespace": NAMESPACE, "address": "web:8000", "on_start": noop, "on_stop": noop}
    async with Executor(workers.endpoints, name="a", **options):
        assert "executor_address_shared" not in caplog.text
        async with Executor(workers.endpoints, name="b", **options):
            assert "executor_address_shared" in caplog.text


async def test_a_worker_does_not_join_if_its_application_fails_to_start():
    async def app(_scope, receive, send):
        await receive()
        await send({"type": "lifespan.startup.failed"})

    inbox, outbox = asyncio.Queue(), asyncio.Queue()
    inbox.put_nowait({"type": "lifespan.startup"})
    # `start` would join the cluster and `stop` would leave it. Neither may be called.
    lifespan = Lifespan(
        inbox.get, outbox.put, start=pytest.fail, stop=pytest.fail, close=lambda: asyncio.sleep(0)
    )
    await lifespan.run(app, {})
    assert outbox.get_nowait() == {"type": "lifespan.startup.failed"}
    assert outbox.empty()


@pytest.mark.long
async def test_a_mounted_application_with_state_is_refused(workers: WebWorkers, caplog):
    """A mounted application gets no lifespan events, so its state would not be saved at exit."""
    parent, app = FastAPI(), workers.build_app("a")  # which has no middleware yet
    options = workers.join_options("a")
    app.add_middleware(
        ShardMiddleware, key="/k/{key}", state=workers.record_start_and_stop, **options
    )
    parent.mount("/api", app)
    await workers.serve("a", parent)
    assert (await workers.get("/api/k/x", via="a")).status == 500
    assert "add ShardMiddleware to the outermost application" in caplog.text
    assert await workers.operator.executors(NAMESPACE) == []
