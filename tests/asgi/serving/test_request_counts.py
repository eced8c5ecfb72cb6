"""Which of the middleware's requests count as errors, and which have a latency."""

import asyncio
import contextlib

import aiohttp
import pytest
from fastapi import BackgroundTasks, FastAPI, Request, Response, WebSocket
from fastapi.responses import StreamingResponse

from shard_coordinator.asgi import ShardMiddleware
from tests.client.cluster import NAMESPACE
from tests.waiting import until

SLOW_S = 0.2


def build_app(job_may_end, jobs):
    app = FastAPI()

    @app.get("/{status}/status")
    async def respond(status: int):
        await asyncio.sleep(SLOW_S)
        return Response(status_code=status)

    @app.get("/raise/raise")
    async def fail():
        raise LookupError("no table")

    @app.get("/poll/poll")
    async def poll():
        return Response()

    @app.get("/stream/stream")
    async def stream():
        return StreamingResponse(iter([b"a", b"b"]))

    @app.websocket("/socket/socket")
    async def socket(websocket: WebSocket):
        await websocket.accept()
        await websocket.close()

    async def job(shard):
        await job_may_end.wait()
        for _ in range(2):
            with shard.in_use():
                await asyncio.sleep(0)

    @app.get("/job/job")
    async def begin_job(request: Request):
        jobs.append(asyncio.create_task(job(request.state.shard)))

    @app.get("/background/background")
    async def background(tasks: BackgroundTasks):
        tasks.add_task(job_may_end.wait)

    return app


@pytest.mark.heavy
async def test_only_server_errors_fail_and_only_plain_responses_have_a_latency(workers):
    job_may_end, jobs = asyncio.Event(), []
    app = build_app(job_may_end, jobs)
    options = {"key": "/{key}", "long_polls": lambda request: request.path.endswith("/poll")}
    app.add_middleware(ShardMiddleware, **workers.join_options("a"), **options)
    await workers.serve("a", app)

    async def get(path):
        with contextlib.suppress(aiohttp.ClientError):
            async with workers.open_response(path, via="a") as response:
                await response.read()

    began_at = asyncio.get_running_loop().time()
    await get("/background/background")
    response_s = asyncio.get_running_loop().time() - began_at
    for path in ("/job/job", "/499/status", "/500/status", "/raise/raise"):
        await get(path)
    job_may_end.set()
    await asyncio.gather(*jobs)
    for path in ("/poll/poll", "/stream/stream"):
        await get(path)
    async with workers.open_websocket("/socket/socket", via="a") as socket:
        await socket.receive()

    counts = workers["a"].executor.owned("job")._state.requests
    await until(lambda: "WebSocket" in counts.report().methods)
    report = await until(lambda: counts.report().recent.count >= 8 and counts.report())
    assert {name: (one.count, one.errors, one.timed) for name, one in report.methods.items()} == {
        "GET": (7, 2, 5),
        "WebSocket": (1, 0, 0),
    }
    assert report.shards["499"].max_s >= SLOW_S
    assert report.shards["background"].max_s <= response_s
    assert report.shards["raise"].error == "LookupError: no table"

    async def read_error():
        requests = (await workers.operator.shard(NAMESPACE, "500")).requests
        return requests and requests.last_error

    assert await until(read_error) == "the response had the status 500"


@pytest.mark.long
async def test_a_hung_request_is_slow_and_those_behind_it_fail_but_no_poll_or_stream(workers):
    app, may_end = FastAPI(), workers.slow_requests_may_end

    @app.get("/{_key}/wait")
    @app.get("/{_key}/poll")
    async def wait(_key: str):
        await may_end.wait()

    @app.get("/{_key}/stream")
    async def stream(_key: str):
        async def parts():
            yield b"a"
            await may_end.wait()

        return StreamingResponse(parts(), media_type="text/event-stream")

    options = {"key": "/{key}", "long_polls": lambda request: request.path.endswith("/poll")}
    options |= {"max_concurrent_requests": 2, "timeout_s": 5}
    app.add_middleware(ShardMiddleware, **workers.join_options("a"), **options)
    await workers.serve("a", app)

    async def figures(key):
        return (await workers.operator.shard(NAMESPACE, key)).requests

    async def has(key, **expected):
        seen = await figures(key)
        return seen and all(getattr(seen, name) == expected[name] for name in expected) and seen

    await workers.operator.declare_shards(NAMESPACE, ["hung", "open", "late", "left"])
    async with workers.open_response("/open/stream", via="a"), asyncio.TaskGroup() as tasks:
        for path in ("/open/poll", "/hung/wait"):
            tasks.create_task(workers.get(path, via="a"))
        await until(lambda: has("hung", running=1, errors=0))
        late = tasks.create_task(workers.get("/late/wait", via="a"))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(workers.get("/left/wait", via="a"), 2.5)
        assert (await late).status == 503
        assert "no slot" in (await until(lambda: has("late", errors=1))).last_error
        assert (await figures("left")).errors == 1
        assert (await figures("hung")).mean_s > 4
        assert await figures("open") is None
        may_end.set()
