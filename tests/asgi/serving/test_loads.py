"""A FastAPI service's CPU is charged to the key that causes it, on real CPU clocks.

In each test, the key "on-loop" computes in an `async def` handler, and "waits" has a request open
all the time. The key "tested" computes as much as "on-loop", in the way that is tested.
"""

import asyncio
import contextlib
import contextvars
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from anyio.to_thread import run_sync
from fastapi import BackgroundTasks, Depends, FastAPI, Request
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import StreamingResponse

from shard_coordinator import LoadRecorder, Stored
from shard_coordinator.asgi import ShardMiddleware
from tests.client.cluster import NAMESPACE
from tests.client.cpu_use import assert_shares, burn_cpu, compute
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("_no_stray_cpu")]

CPU_S = 0.3


class Recorder(LoadRecorder):
    """Leaves its windows to the test."""

    def take(self, _namespace):
        return {}


def work():
    burn_cpu(CPU_S)


async def async_work():
    await compute(CPU_S)


def in_own_pool():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(work).result()


async def in_asyncios_pool():
    await asyncio.to_thread(work)


@contextlib.asynccontextmanager
async def serving(workers, handler, *, app=None, prepare=None, **options):
    """Request the three keys, run the block, and end the request that waits."""
    app, recorder = app or FastAPI(), Recorder()
    is_waiting, may_end = asyncio.Event(), asyncio.Event()
    app.get("/k/tested")(handler)
    app.get("/k/on-loop")(async_work)
    app.get("/k/{key}/start")(lambda: None)
    app.get("/keyless")(work)
    app.get("/keyless/asyncio")(in_asyncios_pool)

    @app.get("/k/waits")
    async def wait():
        is_waiting.set()
        await may_end.wait()

    await workers.operator.change_policy(NAMESPACE, {"lease_ttl_s": 300})
    options |= workers.join_options("a")
    await workers.serve("a", ShardMiddleware(app, key="/k/{key}", recorder=recorder, **options))
    for key in ("waits", "tested", "on-loop"):
        await workers.get_json(f"/k/{key}/start", via="a")
    if prepare is not None:
        await prepare()
    recorder.window()
    in_own_pool()  # from now on, responses are timed
    recorder.window()
    waiting = asyncio.create_task(workers.get_json("/k/waits", via="a"))
    try:
        await is_waiting.wait()
        await workers.get_json("/k/on-loop", via="a")
        await workers.get_json("/k/tested", via="a")
        yield recorder
    finally:
        may_end.set()
        await waiting


def assert_true_shares(recorder, tested=1):
    assert_shares(recorder, tested=tested, waits=0, **{"on-loop": 1})


async def with_dependency(_=Depends(work)):  # noqa: B008
    pass


async def with_plain_stream():
    return StreamingResponse((json.dumps(work()) for _ in range(1)), media_type="application/json")


async def with_copied_context():
    await asyncio.create_task(async_work(), context=contextvars.copy_context())


@pytest.mark.parametrize("handler", [work, with_dependency, with_plain_stream, with_copied_context])
async def test_a_handler_is_charged(workers, handler):
    async with serving(workers, handler) as recorder:
        assert_true_shares(recorder)


async def test_a_plain_background_function_is_charged(workers):
    done = []

    async def handler(tasks: BackgroundTasks):
        tasks.add_task(lambda: done.append(work()))

    async with serving(workers, handler) as recorder:
        await until(lambda: done)
        assert_true_shares(recorder)


async def test_a_task_of_the_state_generator_is_charged(workers):
    async def room(_shard):
        async def play():
            await may_play.wait()
            work()

        may_play = asyncio.Event()
        task = asyncio.create_task(play())
        yield may_play, task
        task.cancel()

    async def handler(request: Request):
        may_play, task = request.state.shard_state
        may_play.set()
        await task

    async with serving(workers, handler, state=room) as recorder:
        assert_true_shares(recorder)


@pytest.mark.parametrize("costly", ["encode", "decode", "save", "async save", "save_many"])
async def test_a_save_is_charged_and_a_batch_is_shared(workers, costly):
    done = []

    def stage(name, value):
        if name in costly and value and not done:
            done.append(work())
        return value

    async def async_save(_shard, _key, value):
        stage("save", value)

    def save(_shard, _key, value):
        stage("save", value)

    async def handler(request: Request):
        request.state.shard_state["count"] = 1

    saves = {"save": async_save if costly == "async save" else save}
    if costly == "save_many":
        saves = {"save_many": lambda changes: stage("save_many", changes)}
    store = Stored(
        load=lambda *_: {},
        encode=lambda value: json.dumps(stage("encode", value)).encode(),
        decode=lambda text: stage("decode", json.loads(text)),
        **saves,
    )
    async with serving(workers, handler, state=store) as recorder:
        await until(lambda: done and not store.memory()[1])
        assert_true_shares(recorder, tested=0 if costly == "save_many" else 1)


async def test_a_load_is_charged(workers):
    is_costly = []

    def load(_shard, _key):
        if is_costly:
            work()
        return {}

    async def handler(request: Request):
        is_costly.append(True)
        await request.state.stored.reload()

    async with serving(workers, handler, state=Stored(load=load, save=lambda *_: None)) as recorder:
        assert_true_shares(recorder)


@pytest.mark.parametrize("path", ["/keyless", "/keyless/asyncio"])
async def test_a_key_that_waits_is_not_charged_for_work_without_a_key(workers, path):
    async with serving(workers, work) as recorder:
        work()  # on the event loop
        await workers.get_json(path, via="a")
        await workers.get_json("/k/tested/start", via="a")  # in the same thread
        assert_true_shares(recorder)


def is_poll(request):
    return request.path in {"/k/waits", "/k/on-loop"}


async def between_traced_calls():
    await run_sync(work)  # imported before the kit wraps it
    await run_in_threadpool(int)


@pytest.mark.parametrize("handler", [in_own_pool, between_traced_calls])
async def test_untraced_calls_are_split_by_response_time_without_declared_polls(workers, handler):
    async with serving(workers, handler, long_polls=is_poll) as recorder:
        assert_true_shares(recorder)


@pytest.mark.parametrize("started_by", ["the program", "a request"])
async def test_a_consumer_that_shares_its_thread_with_traced_calls_is_untraced(workers, started_by):
    app, queue, consumers = FastAPI(), asyncio.Queue(), []
    loop = asyncio.get_running_loop()

    async def consume():
        await queue.get()
        await loop.run_in_executor(pool, work)
        queue.task_done()

    @app.get("/consume")
    async def start():
        consumers.append(asyncio.create_task(consume()))

    async def handler():
        queue.put_nowait(None)
        await queue.join()
        await loop.run_in_executor(pool, int)

    prepare = (
        start if started_by == "the program" else lambda: workers.get_json("/consume", via="a")
    )
    with ThreadPoolExecutor(1) as pool:
        async with serving(workers, handler, app=app, prepare=prepare, long_polls=is_poll) as used:
            assert_true_shares(used)


async def test_a_busy_section_replaces_the_split_by_response_time(workers):
    def handler(request: Request):
        with workers["a"].shards.recorder.busy(request.state.shard):
            in_own_pool()

    async with serving(workers, handler) as recorder:
        assert_true_shares(recorder)
