"""Requests that enter the kit twice: at nested middlewares, or as copies of one scope."""

import asyncio

import pytest
from fastapi import FastAPI, Request

from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.stored import Stored
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until


def names_as_values():
    return Stored(lambda _shard, key: [key], lambda *_: None)


@pytest.mark.heavy
async def test_nested_middlewares_each_route_by_their_own_key(workers: WebWorkers):
    await workers.operator.create_namespace("inner")
    for namespace in (NAMESPACE, "inner"):
        await workers.operator.change_policy(namespace, {"balancer": {"mode": "off"}})

    def build(name):
        app = FastAPI()

        @app.get("/red/lobby")
        async def show(request: Request):
            return [name, request.state.shard_state]

        for namespace, key in (
            ("inner", lambda request: request.path.split("/")[2]),
            (NAMESPACE, "/{team}"),
        ):
            options = workers.join_options(name) | {"namespace": namespace}
            app.add_middleware(ShardMiddleware, **options, key=key, state=names_as_values())
        return app

    await workers.serve("a", build("a"))
    assert await workers.get_json("/red/lobby", via="a") == ["a", ["lobby"]]
    await workers.serve("b", build("b"))
    await until(lambda: workers["b"].is_ready)
    assert await workers.get_json("/red/lobby", via="b") == ["a", ["lobby"]]


async def test_copies_of_a_scope_keep_their_own_keys(workers: WebWorkers):
    values = []

    async def call_with_copy(scope, key):
        await middleware({**scope, "path": f"/k/{key}"}, asyncio.Event().wait, asyncio.Queue().put)

    async def application(scope, receive, send):
        if scope["type"] == "http":
            if scope["path"] == "/k/batch":
                await asyncio.gather(*(call_with_copy(scope, key) for key in "xyz"))
            values.append(scope["state"]["shard_state"])
        await FastAPI()(scope, receive, send)

    options = workers.join_options("a") | {"key": "/k/{key}", "state": names_as_values()}
    middleware = ShardMiddleware(application, **options)
    await workers.serve("a", middleware)
    await workers.get("/k/batch", via="a")
    assert sorted(values) == [["batch"], ["x"], ["y"], ["z"]]
