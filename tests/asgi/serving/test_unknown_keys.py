"""Keys that have never worked end when their places are needed, and no others do.

`workers` runs web workers under uvicorn in this process, with a real node. The application responds
to `/k/KEY/STATUS` with that status.
"""

import asyncio
import contextlib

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


@pytest.fixture
def no_room(monkeypatch):
    monkeypatch.setattr(unknown_keys, "NOT_FOUND_MAX", 0)


async def start(workers: WebWorkers, name, **options):
    async def respond(request):
        return Response(status_code=request.path_params["status"])

    app = Starlette(routes=[Route("/k/{key}/{status:int}", respond)])
    app.add_middleware(ShardMiddleware, key="/k/{key}", **workers.join_options(name), **options)
    await workers.serve(name, app)


async def no_state(_shard):
    yield


async def exists(workers, key):
    try:
        await workers.operator.shard(NAMESPACE, key)
    except errors.NotFound:
        return False
    return True


async def is_served(workers, key, via="a"):
    return (await workers.get(f"/k/{key}/200", via=via)).status == 200


async def until_ended(workers, key):
    async def has_ended():
        return not await exists(workers, key)

    await until(has_ended, within_s=20)


async def limit_keys(workers, limit, count):
    """Set one of the limits on keys, and return the middleware's options for it."""
    policies = {
        "namespace": {"max_shards": count},
        "memory": {"default_shard_memory": 1, "max_memory_per_executor": count},
    }
    if limit == "worker":
        return {"max_shards": count}
    await workers.operator.change_policy(NAMESPACE, policies[limit])
    return {}


@pytest.mark.parametrize("limit", ["namespace", "worker", "memory"])
async def test_keys_that_were_never_found_stay_until_another_needs_a_place(workers, limit):
    stopped = []

    async def state(shard):
        yield
        stopped.append(shard.key)

    await start(workers, "a", state=state, **await limit_keys(workers, limit, 20))
    for number in range(20):
        assert (await workers.get(f"/k/{number}/404", via="a")).status == 404
    await asyncio.sleep(3)
    assert stopped == []
    assert (await workers.get("/k/real/200", via="a")).status == 200
    await until(lambda: "0" in stopped, within_s=20)


async def test_a_key_whose_request_gave_up_before_its_start_makes_room(workers: WebWorkers):
    await start(workers, "a", state=no_state, max_shards=1, timeout_s=0.2)
    await until(lambda: is_served(workers, "first"), within_s=30)
    assert (await workers.get("/k/abandoned/404", via="a")).status == 503
    await until(lambda: exists(workers, "abandoned"))
    await workers.operator.retire_shard(NAMESPACE, "first")
    await until(lambda: workers["a"].executor.owned("abandoned"))
    await until(lambda: is_served(workers, "real"), within_s=30)
    assert not await exists(workers, "abandoned")


@pytest.mark.parametrize("kind", ["declared", "computing", "in a request", "moved"])
async def test_a_key_without_a_response_keeps_its_place_if_it_may_work(workers: WebWorkers, kind):
    is_over = asyncio.Event()

    async def state(shard):
        task = asyncio.create_task(is_over.wait()) if shard.key == "computing" else None
        yield
        if task is not None:
            task.cancel()

    await start(workers, "a", state=state, max_shards=2)
    if kind == "declared":
        await workers.operator.declare_shards(NAMESPACE, [kind])
    elif kind == "moved":
        await workers.get("/k/moved/200", via="a")
        await workers.stop("a")
        await start(workers, "a", state=state, max_shards=2)
    else:
        await workers["a"].router.lookup(kind)
    await until(lambda: workers["a"].executor.owned(kind))
    shard = workers["a"].executor.owned(kind)
    with shard.in_use() if kind == "in a request" else contextlib.nullcontext():
        await workers["a"].router.lookup("unasked")
        await until(lambda: is_served(workers, "real"), within_s=60)
    assert (await exists(workers, "unasked"), shard.may_act()) == (False, True)


async def test_without_a_generator_a_key_that_has_moved_makes_room(workers: WebWorkers):
    await start(workers, "a", max_shards=1)
    await workers.get("/k/crawled/404", via="a")
    await workers.stop("a")
    await start(workers, "a", max_shards=1)
    await until(lambda: workers["a"].executor.owned("crawled"))
    await until(lambda: is_served(workers, "real"), within_s=60)
    assert not await exists(workers, "crawled")


@pytest.mark.usefixtures("no_room")
async def test_a_key_without_a_request_ends_only_for_another(workers: WebWorkers):
    await start(workers, "a")
    await workers["a"].router.lookup("unasked")
    await workers.get("/k/unknown/404", via="a")
    await until_ended(workers, "unknown")
    assert await exists(workers, "unasked")


async def test_a_key_makes_room_for_a_request_to_another_worker(workers: WebWorkers):
    await workers.operator.change_policy(NAMESPACE, {"max_shards": 1})
    await start(workers, "a")
    assert (await workers.get("/k/unknown/404", via="a")).status == 404
    await start(workers, "b")
    await until(lambda: is_served(workers, "real", via="b"), within_s=30)


@pytest.mark.usefixtures("no_room")
async def test_a_key_that_was_just_asked_for_keeps_its_place(workers: WebWorkers, monkeypatch):
    monkeypatch.setattr(unknown_keys, "NOT_FOUND_S", 600.0)
    await start(workers, "a")
    await workers.get("/k/polled/404", via="a")
    await asyncio.sleep(2)
    assert await exists(workers, "polled")


async def test_a_worker_keeps_only_the_latest_keys_that_were_never_found(workers, monkeypatch):
    monkeypatch.setattr(unknown_keys, "NOT_FOUND_MAX", 2)
    await start(workers, "a")
    for key in "abac":
        await workers.get(f"/k/{key}/404", via="a")
    await until_ended(workers, "b")
    assert [key for key in "abc" if await exists(workers, key)] == ["a", "c"]


@pytest.mark.usefixtures("no_room")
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


@pytest.mark.usefixtures("no_room")
async def test_a_key_that_has_moved_may_have_worked_and_stays(workers: WebWorkers):
    await start(workers, "a", state=no_state)
    await workers.get("/k/moved/200", via="a")
    await start(workers, "b", state=no_state)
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
