"""What a forwarded request keeps of the server's scope, and of the middleware around ours."""

import contextlib

import litestar
import pytest
from fastapi import FastAPI, Request
from litestar.middleware import DefineMiddleware

from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until


async def serve_on_both(workers, build, path, **server_options):
    """Serve `build(options)` as "a", which gets the key of `path`, and as "b"."""
    await workers.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    for name in "ab":
        await workers.serve(name, build(workers.join_options(name)), **server_options)
        await workers.get(path, via=name)
    await until(lambda: workers["b"].counts.forwarded)


@pytest.mark.parametrize("prefix", ["", "/api"])
@pytest.mark.parametrize("rest", ["members", "api-keys", "api/members"])
async def test_litestar_removes_the_root_path_once(workers: WebWorkers, prefix, rest):
    path = f"{prefix}/teams/apiary/{rest}"

    def build(options):
        @litestar.get(f"{prefix}/teams/{{team:str}}/{rest}")
        async def of_team(request: litestar.Request) -> list[str]:
            return [request.state.shard.key, request.scope["path"]]

        layer = DefineMiddleware(ShardMiddleware, key=f"{prefix}/teams/{{team}}", **options)
        return litestar.Litestar([of_team], middleware=[layer], logging_config=None)

    await serve_on_both(workers, build, path, root_path="/api")
    assert [await workers.get_json(path, via=via) for via in "ab"] == [["apiary", path]] * 2


async def test_a_replaced_value_never_arrives_as_the_default_of_the_lifespan(workers: WebWorkers):
    @contextlib.asynccontextmanager
    async def lifespan(_app):
        yield {"language": "en", "user": "nobody", "pool": range(3)}

    def build(options):
        app = FastAPI(lifespan=lifespan)
        app.add_middleware(ShardMiddleware, key="/k/{key}", **options)

        @app.middleware("http")
        async def replace(request: Request, call_next):
            request.state.language, request.state.user = "fr", range(1)
            return await call_next(request)

        @app.get("/k/x")
        async def describe(request: Request):
            names = "language", "user", "pool"
            return [str(getattr(request.state, name, "missing")) for name in names]

        return app

    await serve_on_both(workers, build, "/k/x")
    assert await workers.get_json("/k/x", via="a") == ["fr", "range(0, 1)", "range(0, 3)"]
    assert await workers.get_json("/k/x", via="b") == ["fr", "missing", "range(0, 3)"]


def in_fastapi(name):
    app = FastAPI()

    @app.get("/k/x")
    async def read(request: Request):
        return getattr(request, name)

    return app


def in_litestar(name):
    @litestar.get("/k/x")
    async def read(request: litestar.Request) -> str:
        return getattr(request, name)

    return litestar.Litestar([read], logging_config=None)


@pytest.mark.parametrize("name", ["user", "auth", "session"])
@pytest.mark.parametrize("framework", [in_fastapi, in_litestar])
async def test_a_handler_that_needs_a_lost_identity_fails(workers: WebWorkers, framework, name):
    def build(options):
        app = ShardMiddleware(framework(name), key="/k/{key}", **options)

        async def identify(scope, receive, send):
            await app(scope | {name: "ann"}, receive, send)

        return identify

    await serve_on_both(workers, build, "/k/x")
    assert [(await workers.get("/k/x", via=via)).status for via in "ab"] == [200, 500]
