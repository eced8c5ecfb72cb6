"""Keys that have never worked end by themselves, and no others do.

`workers` runs web workers under uvicorn in this process, with a real node. The application responds
to `/k/KEY/STATUS` with that status.
"""

import asyncio

import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from shard_coordinator import errors
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.serving import unknown_keys
from shard_coordinator.asgi.worker import worker
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch):
    monkeypatch.setattr(unknown_keys, "NOT_FOUND_S", 1.0)
    monkeypatch.setattr(unknown_keys, "_REVIEW_S", 0.1)
    monkeypatch.setattr(worker, "FAILING_S", 3.0)


async def start(workers: WebWorkers, name, **options):
    async def respond(request):
        return Response(status_code=request.path_params["status"])

    app = Starlette(routes=[Route("/k/{key}/{status:int}", respond)])
    app.add_middleware(ShardMiddleware, key="/k/{key}", **workers.join_options(name), **options)
    await workers.serve(name, app)


async def exists(workers, key):
    try:
        await workers.operator.shard(NAMESPACE, key)
    except errors.NotFound:
        return False
    return True


async def until_ended(workers, key):
    async def has_ended():
        return not await exists(workers, key)

    await until(has_ended, within_s=20)


@pytest.mark.parametrize("has_state", [False, True])
async def test_only_a_key_that_was_never_found_ends(workers: WebWorkers, has_state):
    saved, computed = [], asyncio.Event()

    async def state(shard):
        task = asyncio.create_task(computed.wait()) if shard.key == "computing" else None
        yield
        saved.append(shard.key)
        if task is not None:
            task.cancel()

    await start(workers, "a", state=state if has_state else None, always=["listed"])
    await workers.operator.declare_shards(NAMESPACE, ["declared"])
    kept = {"found": [404, 200, 404], "login": [404, 401], "listed": [404], "declared": [404]}
    if has_state:
        kept["computing"] = [404]
    for key, statuses in (kept | {"unknown": [404, 405], "last": [404]}).items():
        for status in statuses:
            assert (await workers.get(f"/k/{key}/{status}", via="a")).status == status
    computed.set()
    for key in ("unknown", "last"):
        await until_ended(workers, key)
    assert [key for key in kept if not await exists(workers, key)] == []
    assert sorted(saved) == (["last", "unknown"] if has_state else [])


async def test_a_key_that_has_moved_may_have_worked_and_stays(workers: WebWorkers):
    await start(workers, "a")
    await workers.get("/k/moved/200", via="a")
    await start(workers, "b")
    await workers.stop("a")
    for key in ("moved", "unknown"):
        assert (await workers.get(f"/k/{key}/404", via="b")).status == 404
    await until_ended(workers, "unknown")
    assert await exists(workers, "moved")


async def test_a_key_that_never_starts_ends_unless_it_is_listed_or_requested(workers: WebWorkers):
    async def model(shard):
        if not shard.key.startswith("good"):
            raise FileNotFoundError(shard.key)
        yield

    async def keep_asking():
        for number in range(1000):  # other starts work, so the failing keys are parked
            await workers.get(f"/k/good{number}/200", via="a")
            assert (await workers.get("/k/wanted/200", via="a")).status == 503
            await asyncio.sleep(0.1)

    async def is_parked():
        shard = await exists(workers, "wanted") and await workers.operator.shard(
            NAMESPACE, "wanted"
        )
        return shard and shard.state == "parked" and shard.epoch

    await start(workers, "a", state=model, always=["listed"], timeout_s=0.5)
    asking = asyncio.create_task(keep_asking())
    try:
        await until(is_parked, within_s=60)
        await asyncio.sleep(2)
        assert (await workers.get("/k/typo/200", via="a")).status == 503
        await until_ended(workers, "typo")
        events = (await workers.operator.events(NAMESPACE, limit=1000)).events
        assert [event.shard for event in events if event.kind == "shard_retired"] == ["typo"]
    finally:
        asking.cancel()
