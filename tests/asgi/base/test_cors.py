"""Preflights need no shard, and a page from another origin can read the middleware's own errors.

The application's `CORSMiddleware` is inside `ShardMiddleware`, as the manual teaches.
"""

import asyncio

import pytest
from fastapi.middleware.cors import CORSMiddleware

from shard_coordinator.asgi import Reject, ShardMiddleware
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE

pytestmark = pytest.mark.long
PAGE = "https://page.example"


async def start(workers: WebWorkers, name):
    async def state(shard):
        if shard.key == "unknown":
            raise Reject(404)
        workers.events.append("shard started")
        yield

    app = workers.build_app(name)
    app.add_middleware(
        CORSMiddleware, allow_origins=[PAGE], allow_headers=["*"], allow_credentials=True
    )
    app.add_middleware(
        ShardMiddleware,
        key=lambda request: request.headers["authorization"],
        state=state,
        finish_timeout_s=0.1,
        **workers.join_options(name),
    )
    await workers.serve(name, app)


@pytest.mark.parametrize("key", [{}, {"authorization": "x"}])
async def test_the_application_answers_a_preflight_without_a_shard(workers: WebWorkers, key):
    await start(workers, "a")
    headers = {"origin": PAGE, "access-control-request-method": "GET", **key}
    async with workers.http.options(workers.url("/k/x", via="a"), headers=headers) as response:
        assert (response.status, response.headers["access-control-allow-origin"]) == (200, PAGE)
    assert workers.events == []


@pytest.mark.parametrize("origin", [PAGE, "https://stranger.example"])
async def test_own_errors_follow_the_policy_of_the_application(workers: WebWorkers, origin):
    def get(path, via, **headers):
        return workers.get(path, via=via, headers={"origin": origin, **headers})

    await start(workers, "a")
    await get("/k/x", "a", authorization="x")
    await start(workers, "b")
    slow = asyncio.gather(*(get("/k/x/slow", via, authorization="x") for via in "ab"))
    await workers.wait_for_event("slow request began", count=2)
    await workers.operator.drain_shard(NAMESPACE, "x", reason="test")  # parks it
    responses = await slow
    for via in "ab":
        responses.append(await get("/k/x", via))
        responses.append(await get("/k/x", via, authorization="unknown"))
        responses.append(await get("/k/x", via, authorization="x"))
    assert [response.status for response in responses] == [504, 504, *[400, 404, 503] * 2]
    for response in responses:
        allowed = response.headers.get("access-control-allow-origin")
        assert allowed == (PAGE if origin == PAGE else None)
        assert response.headers["access-control-allow-credentials"] == "true"
        assert response.headers["vary"] == "Origin"
