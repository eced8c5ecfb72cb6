"""Transactions in requests, WebSockets and jobs, beside slots and stops, and in each framework."""

import asyncio
import contextlib
import json
import sqlite3
import threading
from typing import Annotated

import litestar
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Request, WebSocket
from fastapi.responses import StreamingResponse

from shard_coordinator import Executor, SqlStore, Stored
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.asgi import Jobs, ShardMiddleware
from shard_coordinator.asgi.admission.slots import Slots
from shard_coordinator.stored.transactions import mistakes
from shard_coordinator.testing import LocalCluster
from tests.asgi.serving.stored_service import WRITE_S, Database, add, read, service_of
from tests.waiting import until


@pytest.fixture
async def service(virtual_time):  # noqa: ARG001
    async with service_of() as service:
        yield service


def adding(wait_s=0.0, status=None):
    async def handler(request: Request):
        async with request.state.stored.transaction():
            found = request.state.shard_state["count"]
            request.state.shard_state |= {"count": found + 1}
            await asyncio.sleep(wait_s)
            if status is not None:
                raise HTTPException(status)
        return found

    return handler


@pytest.mark.parametrize("layers", [0, 1])
async def test_shard_state_is_the_copy_inside_the_block(service, layers):
    refused = asyncio.create_task(service.call(adding(1, 402), layers=layers))
    await asyncio.sleep(0.5)
    assert (await service.call(read, "GET")).body == b'{"count":0}'
    assert (await refused).status == 402
    reply = await service.call(adding(), layers=layers)
    assert (reply.body, reply.saved[0]) == (b"0", {"k": 1})


async def test_the_rest_of_the_request_neither_sees_the_block_nor_is_undone_with_it(service):
    async def handler(request: Request):
        tasks.append(asyncio.create_task(adding(5, 402)(request)))
        await asyncio.sleep(1)
        request.state.shard_state["count"] += 10
        return request.state.shard_state

    tasks = []
    reply = await service.call(handler)
    assert (reply.body, reply.saved[0], reply.took_s < 2) == (b'{"count":10}', {"k": 10}, True)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert (await service.call(read, "GET")).body == b'{"count":10}'


async def test_a_call_of_its_own_application_does_not_see_the_block(service):
    async def handler(request: Request):
        async with request.state.stored.transaction() as counter:
            counter["count"] += 1
            return (await service.call(read)).body

    assert json.loads((await service.call(handler)).body) == '{"count":0}'


async def test_assigning_to_shard_state_fails_the_block(service):
    async def handler(request: Request):
        async with request.state.stored.transaction() as counter:
            counter["count"] += 1
            request.state.shard_state = {"count": 5}

    assert isinstance((await service.call(handler)).error, TypeError)
    assert (await service.call(read, "GET")).body == b'{"count":0}'


async def test_a_block_that_replaces_the_value_gives_it_to_all_requests(service):
    async def replace(request: Request):
        async with request.state.stored.transaction():
            request.state.stored.value = {"count": 5}

    async def add_later(request: Request):
        await asyncio.sleep(1)
        await add(request)

    await asyncio.gather(service.call(add_later), service.call(replace))
    assert service.database.counts() == {"k": 6}


async def test_a_conflict_and_a_late_turn_get_503(service):
    async def call_after(delay_s, handler):
        await asyncio.sleep(delay_s)
        return await service.call(handler)

    calls = call_after(0, adding(12)), call_after(1, add), call_after(1, adding())
    assert [reply.status for reply in await asyncio.gather(*calls)] == [503, 200, 503]
    assert service.database.counts() == {"k": 1}


@pytest.mark.parametrize(("method", "status"), [("POST", 409), ("GET", 409), ("GET", None)])
async def test_no_response_tells_of_a_block_before_its_save(service, method, status):
    _, second = await asyncio.gather(
        service.call(adding(0.01)), service.call(adding(0, status), method)
    )
    assert second.saved[0] == {"k": 1 if status else 2}


async def atomic(request: Request):
    async with request.state.stored.transaction() as counter:
        yield counter


async def test_a_response_from_inside_a_block_fails(service):
    async def handler(counter: Annotated[dict, Depends(atomic)], background: BackgroundTasks):
        counter["count"] += 1
        background.add_task(mails.append, "confirmed")

    mails = []
    reply = await service.call(handler)
    await asyncio.sleep(2)
    assert (reply.status, service.database.counts(), mails) == (None, {}, [])
    assert 'scope="function"' in str(reply.error)


@pytest.mark.parametrize("has_conflict", [False, True])
@pytest.mark.parametrize(
    ("scope", "layers"), [("function", 0), ("function", 1), ("request", 1), ("request", 2)]
)
async def test_a_success_follows_the_commit_of_a_dependency(service, scope, layers, has_conflict):
    async def handler(counter: Annotated[dict, Depends(atomic, scope=scope)]):
        counter["count"] += 10
        await asyncio.sleep(1)

    calling = asyncio.create_task(service.call(handler, layers=layers))
    await asyncio.sleep(0.5)
    await service.call(add if has_conflict else read)
    reply = await calling
    assert (reply.status, reply.is_complete) == (503 if has_conflict else 200, True)
    assert reply.saved[0] == {"k": 1 if has_conflict else 10}


@pytest.mark.parametrize("has_conflict", [False, True])
async def test_no_success_follows_a_block_that_fails_while_middleware_has_the_response(
    service, has_conflict
):
    app = FastAPI()

    async def delaying(scope, receive, send):
        messages = asyncio.Queue()
        inner = asyncio.create_task(app(scope, receive, messages.put))
        await asyncio.wait([inner])
        while not messages.empty():
            await send(messages.get_nowait())
        await inner

    @app.post("/")
    async def handler(counter: Annotated[dict, Depends(atomic)], background: BackgroundTasks):
        counter["count"] += 10
        background.add_task(asyncio.sleep if has_conflict else fail, 0)
        await asyncio.sleep(1)

    async def fail(_):
        raise OSError

    calling = asyncio.create_task(service.call_app(delaying))
    await asyncio.sleep(0.5)
    await service.call(add)
    assert (await calling).status == (503 if has_conflict else None)


async def test_a_stream_is_not_delayed_by_a_dependency_but_ends_after_its_commit(service):
    async def handler(counter: Annotated[dict, Depends(atomic)]):
        counter["count"] += 1
        return StreamingResponse(iter_parts())

    async def iter_parts():
        yield "part"

    reply = await service.call(handler, layers=1)
    assert (reply.saved, reply.is_complete) == ([{}, {}, {"k": 1}], True)


@pytest.mark.heavy
@pytest.mark.parametrize("layers", [0, 1])
async def test_a_response_does_not_wait_for_the_block_of_a_task(service, layers):
    async def handler(request: Request):
        tasks.append(asyncio.create_task(adding(60)(request)))
        await asyncio.sleep(1)

    tasks = []
    reply = await service.call(handler, layers=layers)
    await asyncio.gather(*tasks)
    assert (reply.status, reply.took_s < 2, service.database.counts()) == (200, True, {"k": 1})


@pytest.mark.parametrize("status", [None, 402])
async def test_a_response_after_its_block_does_not_wait_for_background_tasks(service, status):
    async def handler(request: Request, background: BackgroundTasks):
        background.add_task(asyncio.sleep, 60)
        with contextlib.suppress(HTTPException):
            await adding(0, status)(request)

    assert (await service.call(handler)).took_s < 1


@pytest.mark.parametrize("waits_for", ["its turn", "the database"])
async def test_a_block_that_waits_leaves_its_slot(service, waits_for):
    await service.call(read, "GET", "other")
    shards, service.database.is_down = service.shards, waits_for == "the database"
    shards.slots = Slots(2, 25, shards.turn_queue, shards.counts)
    handler = adding(0 if service.database.is_down else 0.4)
    blocks = asyncio.gather(*(service.call(handler) for _ in range(20)))
    await asyncio.sleep(1.1)
    assert (await service.call(read, "GET", "other")).took_s < 0.01
    assert {reply.status for reply in await blocks} == {503 if service.database.is_down else 200}


async def test_a_slow_request_does_not_delay_the_saves_of_blocks(service):
    async def slow():
        await asyncio.sleep(5)

    _, reply = await asyncio.gather(service.call(slow), service.call(adding()))
    assert reply.took_s < WRITE_S + 0.01


@pytest.mark.parametrize(("block_s", "counts"), [(20, {"k": 1}), (310, {})])
async def test_a_stop_waits_for_a_block_that_outlives_its_request_or_drops_it(
    service, block_s, counts
):
    async def handler(request: Request):
        tasks.append(asyncio.create_task(adding(block_s)(request)))

    tasks = []
    await service.call(handler)
    await service.cluster.operator().drain_shard("test", "0", reason="test")
    await asyncio.gather(*tasks, return_exceptions=True)
    assert service.database.counts() == counts


@pytest.mark.usefixtures("virtual_time")
async def test_a_job_waits_for_its_blocks_save_and_is_not_repeated():
    async with LocalCluster(shard_count=2) as cluster:
        database, runs = Database(), []
        store = Stored(database.load, database.save)
        executor = Executor(cluster.endpoints, namespace="test", name="a", max_concurrent_jobs=1)

        @executor.shard
        async def run(shard):
            async with store.open(shard):
                yield

        @executor.job(every=10**6)
        async def fee(shard):
            runs.append(shard.key)
            async with store.use(shard) as stored, stored.transaction() as counter:
                counter["count"] += 1
                database.refused.add(runs[0])

        async with executor:
            await cluster.until(lambda: database.values)  # the other key has got the only slot
            await asyncio.sleep(60)
            database.refused.clear()
            await asyncio.sleep(120)
    assert (sorted(runs), database.counts()) == (["0", "1"], {"0": 1, "1": 1})


@pytest.mark.usefixtures("virtual_time")
async def test_a_task_with_a_loop_of_blocks_moves_with_whole_changes():
    async def count(shard):
        async with store.open(shard), store.use(shard) as stored:
            while True:
                async with stored.transaction() as counter:
                    counter["count"] += 1
                    await asyncio.sleep(0.5)
                    counter["again"] = counter["count"]
                confirmed.append((shard.epoch, counter["count"]))

    async with LocalCluster(shard_count=1) as cluster, contextlib.AsyncExitStack() as stack:
        database, confirmed = Database(), []
        store = Stored(database.load, database.save)
        for name in "ab":
            executor = Executor(cluster.endpoints, namespace="test", name=name)
            executor.task(count)
            await stack.enter_async_context(executor)
            await asyncio.sleep(10)
        await cluster.operator().drain_executor("test", "a", reason="test")
        await asyncio.sleep(10)
    epochs, counts = zip(*confirmed, strict=True)
    assert (len(set(epochs)), counts) == (2, tuple(range(1, len(counts) + 1)))
    assert database.values["0"] == {"count": counts[-1], "again": counts[-1]}


@pytest.fixture
def serve(workers, tmp_path):
    """Serves an application with a counter. Its `saved` returns the row's value."""

    async def start(app, **options):
        store = SqlStore(tmp_path / "db", default={"count": 0}, timeout_s=60)
        options |= workers.join_options("a") | {"key": "/{key}", "state": store}
        await workers.serve("a", ShardMiddleware(app, **options))

    def saved():
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database:
            rows = database.execute("SELECT value FROM shard_state").fetchall()
        return json.loads(rows[0][0]) if rows else None

    start.saved = saved
    return start


def add_unless_odd(stored, shard_state, number):
    """`shard_state` returns what the framework gives for it."""
    with stored.transaction():
        shard_state()["count"] += 1
        if int(number) % 2:
            raise KeyError(number)
    return "added"


def fastapi_app():
    app = FastAPI()

    @app.post("/k/{number}")
    def handler(number: int, request: Request):
        return add_unless_odd(request.state.stored, lambda: request.state.shard_state, number)

    return app


def litestar_app():
    @litestar.post("/k/{number:int}", sync_to_thread=True, status_code=200)
    def handler(request: litestar.Request) -> str:
        state, number = request.state, request.path_params["number"]
        return add_unless_odd(state.stored, lambda: state.shard_state, number)

    return litestar.Litestar([handler], logging_config=None)


@pytest.mark.heavy
@pytest.mark.parametrize("create_app", [fastapi_app, litestar_app])
async def test_blocks_work_in_the_threads_of_a_framework(workers, serve, create_app):
    async def post(number):
        async with workers.http.post(workers.url(f"/k/{number}", via="a")) as response:
            return response.status

    await serve(create_app(), max_concurrent_requests=3)
    assert await asyncio.gather(*map(post, range(20))) == [200, 500] * 10
    assert serve.saved() == {"count": 10}


@pytest.mark.heavy
@pytest.mark.parametrize("scope", ["function", "request"])
async def test_a_def_dependency_commits_and_is_warned_of(
    workers, serve, scope, caplog, monkeypatch
):
    def atomic(request: Request):
        with request.state.stored.transaction() as counter:
            yield counter

    app = FastAPI()
    monkeypatch.setattr(mistakes, "_log_throttle", LogThrottle(0))

    @app.post("/k")
    def handler(counter: Annotated[dict, Depends(atomic, scope=scope)]):
        counter["count"] += 1
        return counter["count"]

    async def post():
        assert await workers.post_json("/k", via="a") <= serve.saved()["count"]

    await serve(app)
    await asyncio.gather(*(post() for _ in range(10)))
    assert (serve.saved(), "transaction_spans_calls" in caplog.text) == ({"count": 10}, True)


@pytest.mark.heavy
async def test_a_thread_can_be_in_a_block_while_its_request_responds(workers, serve):
    app, has_begun, has_responded, tasks = FastAPI(), threading.Event(), threading.Event(), []

    def add_late(stored):
        with stored.transaction() as counter:
            counter["count"] += 1
            has_begun.set()
            has_responded.wait(60)

    @app.post("/k")
    async def handler(request: Request):
        tasks.append(asyncio.create_task(asyncio.to_thread(add_late, request.state.stored)))
        await until(has_begun.is_set, within_s=60)

    await serve(app)
    async with workers.http.post(workers.url("/k", via="a")) as response:
        has_responded.set()
    await asyncio.gather(*tasks)
    assert (response.status, serve.saved()) == (200, {"count": 1})


@pytest.mark.heavy
async def test_a_websocket_has_blocks_also_in_its_clean_up_at_a_stop(workers, serve):
    app = FastAPI()

    @app.websocket("/k")
    async def handler(socket: WebSocket):
        await socket.accept()
        async for _ in socket.iter_text():
            async with socket.state.stored.transaction() as counter:
                counter["count"] += 1
            await socket.send_text("saved")
        async with socket.state.stored.transaction() as counter:
            counter["has_left"] = True

    await serve(app)
    async with workers.open_websocket("/k", via="a") as socket:
        await socket.send_str("add")
        assert (await socket.receive_str(), serve.saved()) == ("saved", {"count": 1})
        parking = workers.operator.drain_shard(
            workers.join_options("a")["namespace"], "k", reason="t"
        )
        await asyncio.gather(parking, socket.receive())
    await until(lambda: serve.saved() == {"count": 1, "has_left": True}, within_s=30)


@pytest.mark.heavy
async def test_the_jobs_of_the_middleware_have_blocks(serve):
    jobs = Jobs()

    @jobs.job(every=10**6, retries=3)
    def fee(_shard, stored):
        attempts.append(len(attempts) + 1)
        add_unless_odd(stored, lambda: stored.value, attempts[-1])

    attempts = []
    await serve(FastAPI(), always=["k"], jobs=jobs)
    await until(lambda: len(attempts) == 2 and serve.saved(), within_s=60)
    assert serve.saved() == {"count": 1}
