"""The ASGI middleware's forwarding is invisible to both the client and the application.

Two workers run the same FastAPI or Litestar application. Worker a owns the key "x", so it serves
requests for it locally, and worker b forwards them to a. The main test compares the two, for each
way of installing the middleware. Applications record what they do in `events`.
"""

# ruff: noqa: FAST003 - the middleware reads the key

import asyncio
import contextlib
import http

import aiohttp
import litestar
import pytest
from fastapi import FastAPI, Request, WebSocket
from fastapi.responses import JSONResponse, PlainTextResponse, StreamingResponse
from litestar.middleware import DefineMiddleware
from starlette.background import BackgroundTask

from shard_coordinator import Misdirected
from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long


class StrSubclass(str):
    """A string that stays a subclass even after `str()`, like Django's SafeString."""

    __slots__ = ()

    def __str__(self):
        return self


class BytesSubclass(bytes):
    pass


class QuotaError(Exception):
    """An exception that cannot be rebuilt from its `args` in another process."""

    def __init__(self, tenant, *, limit):
        super().__init__(f"{tenant} is over its quota")
        self.limit = limit


def fastapi_app(events):
    app = FastAPI()

    @app.exception_handler(Exception)
    async def conflict(_request, error):
        events.append("handled")
        return JSONResponse([type(error).__name__, str(error), vars(error).get("limit")], 409)

    @app.get("/k/{key}")
    async def describe(request: Request):
        url = request.url_for("describe", key="y")
        trace = getattr(request.state, "trace", None)
        return [request.state.shard.key, request.path_params, url.path, trace]

    @app.get("/k/{key}/quota")
    async def quota(key: str):
        raise QuotaError(key, limit=3)

    @app.get("/k/{key}/misdirected")
    async def misdirected():
        # The kit raises this error for a request that reached a non-owner. Raised by the
        # application, it must reach the exception handler like any other error.
        raise Misdirected("raised by the application")

    @app.get("/k/{key}/subclasses")
    async def subclasses():
        return PlainTextResponse(BytesSubclass(b"body"), http.HTTPStatus.ACCEPTED)

    @app.get("/k/{key}/background")
    async def background():
        return PlainTextResponse("done", background=BackgroundTask(events.append, "background"))

    @app.get("/k/{key}/broken")
    async def broken():
        async def chunks():
            yield "first"
            raise QuotaError("x", limit=3)

        return StreamingResponse(chunks())

    @app.websocket("/k/{key}/rendered")
    async def rendered(socket: WebSocket):
        await socket.accept()
        await socket.send_text(StrSubclass("<p>é</p>"))
        await socket.send_bytes(BytesSubclass(b"\xff"))
        await socket.close(4002, StrSubclass("finished"))

    @app.websocket("/k/{key}/denied")
    async def denied(socket: WebSocket):
        await socket.send_denial_response(PlainTextResponse("no", 402))

    @app.websocket("/k/{key}/ticker")
    async def ticker(socket: WebSocket):
        async def tick():
            with contextlib.suppress(Exception):
                while True:
                    await socket.send_text("tick")
                    await asyncio.sleep(0)

        await socket.accept()
        ticking = asyncio.create_task(tick())
        while text := (message := await socket.receive()).get("text"):
            events.append(text)
        events.append(message["code"])
        ticking.cancel()

    return app


def with_add_middleware(events, options):
    app = fastapi_app(events)
    app.add_middleware(ShardMiddleware, **options)
    return app


def around_fastapi(events, options):
    return ShardMiddleware(fastapi_app(events), **options)


def inside_other_middleware(events, options):
    def trace(inner):
        async def traced(scope, receive, send):
            if scope["type"] == "http":
                events.append("outer")
                scope["state"]["trace"] = {"id": 7}
            await inner(scope, receive, send)

        return traced

    app = with_add_middleware(events, options)
    app.add_middleware(trace)
    return app


def mounted_under_prefix(events, options):
    parent = FastAPI()
    parent.mount("/{region}", with_add_middleware(events, options | {"state": None}))
    return parent


def litestar_app(events, **options):
    def conflict(_request, error):
        return litestar.Response([type(error).__name__, str(error)], status_code=409)

    @contextlib.asynccontextmanager
    async def pool(_app):
        yield
        events.append("app shut down")

    @litestar.get("/k/{key:str}")
    async def describe(request: litestar.Request) -> list[str]:
        return [request.path_params["key"], request.state.shard.key, request.state.shard_state]

    @litestar.get("/k/{key:str}/quota")
    async def quota() -> None:
        raise QuotaError("x", limit=3)

    handlers = {QuotaError: conflict}
    return litestar.Litestar(
        [describe, quota],
        exception_handlers=handlers,
        lifespan=[pool],
        logging_config=None,
        **options,
    )


def in_litestar(events, options):
    return litestar_app(events, middleware=[DefineMiddleware(ShardMiddleware, **options)])


def around_litestar(events, options):
    return ShardMiddleware(litestar_app(events), **options)


async def get(http, url):
    """Return the status, body and headers, in a form that two responses can be compared in."""
    async with http.get(url) as response:
        try:
            body = await response.text()
        except aiohttp.ClientPayloadError:
            body = "broken off"
        return response.status, body, {**response.headers, "Date": ""}


async def read_websocket(http, url):
    """Return the handshake status and the first three WebSocket messages."""
    try:
        async with http.ws_connect(url) as socket:
            messages = [await socket.receive() for _ in range(3)]
            return 101, repr([(message.data, message.extra) for message in messages])
    except aiohttp.WSServerHandshakeError as error:
        return error.status, ""


async def close_while_receiving(http, url):
    """Send a last message and close with code 4001, while the application is still sending."""
    socket = await http.ws_connect(url)
    await socket.receive()
    await socket.send_str("last words")
    await socket.close(code=4001)
    return 101, ""


# Each case has the path below /k/x, the function that sends the request, the expected status, a
# part of the expected response, and the application's last event to wait for, if any.
# 4001 is the WebSocket close code that the ticker records, and 101 an accepted handshake.
FASTAPI_CASES = [
    ("", get, 200, '["x",{', None),
    ("/quota", get, 409, '["QuotaError","x is over its quota",3]', "handled"),
    ("/misdirected", get, 409, "raised by the application", "handled"),
    ("/missing", get, 404, "Not Found", None),
    ("/subclasses", get, 202, "body", None),
    ("/background", get, 200, "done", "background"),
    ("/broken", get, 200, "broken off", "handled"),
    (
        "/rendered",
        read_websocket,
        101,
        r"[('<p>é</p>', ''), (b'\xff', ''), (4002, 'finished')]",
        None,
    ),
    ("/denied", read_websocket, 402, "", None),
    # Repeated, because the close races with the application's messages.
    *[("/ticker", close_while_receiving, 101, "", 4001)] * 5,
]
LITESTAR_CASES = [
    ("", get, 200, '["x","x","state of x"]', None),
    ("/quota", get, 409, "x is over its quota", None),
    ("/missing", get, 404, "Not Found", None),
]


def state_generator(events):
    async def state(shard):
        events.append("shard started")
        yield f"state of {shard.key}"
        events.append("shard stopped")

    return state


async def start_pair(workers: WebWorkers, install, prefix=""):
    """Start two workers, of which "a" owns the key "x"."""
    for name in "ab":
        options = {"namespace": NAMESPACE, "endpoints": workers.endpoints, "name": name}
        options |= {"key": "/k/{key}", "state": state_generator(workers.events)}
        await workers.serve(name, install(workers.events, options))
        await workers.get_json(f"{prefix}/k/x", via=name)


@pytest.mark.parametrize(
    ("install", "prefix", "cases"),
    [
        (with_add_middleware, "", FASTAPI_CASES),
        (around_fastapi, "", FASTAPI_CASES),
        (inside_other_middleware, "", FASTAPI_CASES),
        (mounted_under_prefix, "/eu", FASTAPI_CASES),
        (in_litestar, "", LITESTAR_CASES),
        (around_litestar, "", LITESTAR_CASES),
    ],
)
async def test_forwarded_requests_behave_like_local_ones(
    workers: WebWorkers, install, prefix, cases
):
    await start_pair(workers, install, prefix)
    for path, client, status, text, last_event in cases:
        results = []
        for via in "ab":
            workers.events.clear()
            response = await client(workers.http, workers.url(f"{prefix}/k/x{path}", via=via))
            await until(lambda event=last_event: event is None or event in workers.events)
            # A broken response reaches the exception handlers of both workers, so ignore repeats.
            events = set(workers.events) if path == "/broken" else [*workers.events]
            results.append((response, events))
        local, forwarded = results
        assert forwarded == local, path
        (local_status, local_body, *_), _ = local
        assert local_status == status, path
        assert text in local_body, path
    # Each application has joined exactly once, however the middleware was installed.
    assert [executor.executor for executor in await workers.operator.executors(NAMESPACE)] == [
        "a-0",
        "b-0",
    ]


async def test_an_exception_handler_sees_the_shard_of_a_forwarded_request(workers: WebWorkers):
    def install(events, options):
        app = with_add_middleware(events, options)
        app.exception_handlers[Exception] = lambda request, _: JSONResponse(
            request.state.shard_state
        )
        return app

    await start_pair(workers, install)
    assert await workers.get_json("/k/x/quota", via="b") == "state of x"


async def test_shards_stop_before_the_shutdown_of_a_litestar_application(workers: WebWorkers):
    await start_pair(workers, in_litestar)
    await workers.stop("a")
    # In this order, a shard can still use resources such as a database pool to save its state.
    assert [event for event in workers.events if event != "shard started"] == [
        "shard stopped",
        "app shut down",
    ]


async def test_requests_that_share_a_state_dict_get_their_own_shard(workers: WebWorkers):
    """Hypercorn 0.17 gives one dict to all HTTP/2 requests of a connection."""
    shared, arrived = {"pool": 1}, asyncio.Barrier(2)

    def install(options):
        app = FastAPI()
        app.add_middleware(ShardMiddleware, **options)

        @app.get("/k/{key}")
        async def describe(request: Request, wait: int = 0):
            if wait:
                await arrived.wait()
            return request.state.shard_state

        return lambda scope, receive, send: app(scope | {"state": shared}, receive, send)

    options = {"namespace": NAMESPACE, "endpoints": workers.endpoints, "key": "/k/{key}"}
    options |= {"state": state_generator(workers.events), "name": "a"}
    await workers.serve("a", install(options), interface="asgi3")
    # The barrier keeps both requests open at once. Each must see the state of its own shard, and
    # the middleware must not write to the shared dict.
    states = await asyncio.gather(*(workers.get_json(f"/k/{key}?wait=1", via="a") for key in "xy"))
    assert (states, shared) == (["state of x", "state of y"], {"pool": 1})
