"""The ASGI middleware's forwarding is invisible to both the client and the application.

Two workers run the same FastAPI or Litestar application, under uvicorn in this process. Worker "a"
owns the key "x", so it serves requests for it locally, and worker "b" forwards them to "a". The
main test compares the two, for each way of installing the middleware. Applications record what they
do in the list `workers.events`.

The middleware's option `key` is the path pattern that holds the shard key. Its option `state` is a
generator that runs for as long as a shard does. Handlers get what it yields as
`request.state.shard_state`.
"""

# ruff: noqa: FAST003 - the middleware reads the key

import asyncio
import contextlib
import http
import itertools
from collections.abc import Callable
from typing import NamedTuple

import aiohttp
import litestar
import pytest
from fastapi import FastAPI, Request, WebSocket
from fastapi.responses import JSONResponse, PlainTextResponse, StreamingResponse
from litestar.middleware import DefineMiddleware
from starlette.background import BackgroundTask
from starlette.middleware.gzip import GZipMiddleware

from shard_coordinator import Misdirected
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.link.channels import Channel, Kind
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long


# ASGI allows subclasses of `str` and `bytes` in messages, so forwarding must encode them too.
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
    async def respond_with_409(_request, error):
        events.append("exception handled")
        return JSONResponse([type(error).__name__, str(error), vars(error).get("limit")], 409)

    @app.get("/k/{key}")
    async def describe(request: Request):
        url = request.url_for("describe", key="y")
        trace = getattr(request.state, "trace", None)
        return {
            "shard": request.state.shard.key,
            "params": request.path_params,
            "url": url.path,
            "trace": trace,
        }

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
        return PlainTextResponse(
            "done", background=BackgroundTask(events.append, "background task ran")
        )

    @app.get("/k/{key}/broken")
    async def broken():
        async def chunks():
            yield "first"
            raise QuotaError("x", limit=3)

        return StreamingResponse(chunks())

    @app.websocket("/k/{key}/subclass-messages")
    async def subclass_messages(socket: WebSocket):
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
        message = await socket.receive()
        while message["type"] == "websocket.receive":
            events.append(message["text"])
            message = await socket.receive()
        events.append(f"closed with {message['code']}")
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
    # A mounted application gets no lifespan events, and so cannot have a `state` generator.
    parent.mount("/{region}", with_add_middleware(events, options | {"state": None}))
    return parent


def litestar_app(events, **options):
    def respond_with_409(_request, error):
        return litestar.Response([type(error).__name__, str(error)], status_code=409)

    @contextlib.asynccontextmanager
    async def lifespan(_app):
        yield
        events.append("app shut down")

    @litestar.get("/k/{key:str}")
    async def describe(request: litestar.Request) -> list[str]:
        return [request.path_params["key"], request.state.shard.key, request.state.shard_state]

    @litestar.get("/k/{key:str}/quota")
    async def quota() -> None:
        raise QuotaError("x", limit=3)

    handlers = {QuotaError: respond_with_409}
    return litestar.Litestar(
        [describe, quota],
        exception_handlers=handlers,
        lifespan=[lifespan],
        logging_config=None,
        **options,
    )


def in_litestar(events, options):
    return litestar_app(events, middleware=[DefineMiddleware(ShardMiddleware, **options)])


def around_litestar(events, options):
    return ShardMiddleware(litestar_app(events), **options)


class Response(NamedTuple):
    status: int  # 101 for an accepted WebSocket
    body: str = ""
    headers: dict[str, str] | None = None


async def get(http, url):
    async with http.get(url) as response:
        try:
            body = await response.text()
        except aiohttp.ClientPayloadError:
            body = "broken off"
        return Response(response.status, body, {**response.headers, "Date": "ignored"})


async def read_websocket(http, url):
    """Return the first three messages as the body, each with its data and close reason."""
    try:
        async with http.ws_connect(url) as socket:
            messages = [await socket.receive() for _ in range(3)]
            return Response(101, repr([(message.data, message.extra) for message in messages]))
    except aiohttp.WSServerHandshakeError as error:
        return Response(error.status)


async def close_while_receiving(http, url):
    """Send a last message and close with code 4001, while the application is still sending."""
    socket = await http.ws_connect(url)
    await socket.receive()
    await socket.send_str("last words")
    await socket.close(code=4001)
    return Response(101)


class Case(NamedTuple):
    path: str  # below /k/x
    status: int
    body_part: str = ""
    last_event: str | None = None  # the application may record it after the response
    send: Callable = get


FASTAPI_CASES = [
    Case("", status=200, body_part='{"shard":"x",'),
    Case(
        "/quota",
        status=409,
        body_part='["QuotaError","x is over its quota",3]',
        last_event="exception handled",
    ),
    Case(
        "/misdirected",
        status=409,
        body_part="raised by the application",
        last_event="exception handled",
    ),
    Case("/missing", status=404, body_part="Not Found"),
    Case("/subclasses", status=202, body_part="body"),
    Case("/background", status=200, body_part="done", last_event="background task ran"),
    Case("/broken", status=200, body_part="broken off", last_event="exception handled"),
    Case(
        "/subclass-messages",
        send=read_websocket,
        status=101,
        body_part=r"[('<p>é</p>', ''), (b'\xff', ''), (4002, 'finished')]",
    ),
    Case("/denied", send=read_websocket, status=402),
    # Repeated, because the close races with the application's messages.
    *[Case("/ticker", send=close_while_receiving, status=101, last_event="closed with 4001")] * 5,
]
LITESTAR_CASES = [
    Case("", status=200, body_part='["x","x","state of x"]'),
    Case("/quota", status=409, body_part="x is over its quota"),
    Case("/missing", status=404, body_part="Not Found"),
]


async def start_owner_and_forwarder(workers: WebWorkers, install, prefix=""):
    """Start workers "a" and "b". The first request, to "a", makes it the owner of the key "x".

    `install(events, options)` returns an application whose middleware has these options.
    """

    async def state(shard):
        yield f"state of {shard.key}"
        workers.events.append("shard stopped")

    for name in "ab":
        options = workers.join_options(name) | {"key": "/k/{key}", "state": state}
        await workers.serve(name, install(workers.events, options))
        await workers.get_json(f"{prefix}/k/x", via=name)


async def observe(workers: WebWorkers, case: Case, prefix, *, via):
    """Send the case's request. Return the response and the events that it caused."""
    workers.events.clear()
    response = await case.send(workers.http, workers.url(f"{prefix}/k/x{case.path}", via=via))
    if case.last_event:
        await workers.wait_for_event(case.last_event)
    if case.path == "/broken":
        # A broken response reaches the exception handlers of both workers, so ignore repeats.
        return response, set(workers.events)
    return response, list(workers.events)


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
    await start_owner_and_forwarder(workers, install, prefix)
    for case in cases:
        local_response, local_events = await observe(workers, case, prefix, via="a")
        assert local_response.status == case.status, case.path
        assert case.body_part in local_response.body, case.path
        forwarded = await observe(workers, case, prefix, via="b")
        assert forwarded == (local_response, local_events), case.path
    # Each application has joined exactly once, however the middleware was installed.
    joined = [view.executor for view in await workers.operator.executors(NAMESPACE)]
    assert joined == [executor_name("a"), executor_name("b")]


async def test_an_exception_handler_sees_the_shard_of_a_forwarded_request(workers: WebWorkers):
    def respond_with_state(request, _error):
        return JSONResponse(request.state.shard_state)

    def install(events, options):
        app = with_add_middleware(events, options)
        app.exception_handlers[Exception] = respond_with_state
        return app

    await start_owner_and_forwarder(workers, install)
    assert await workers.get_json("/k/x/quota", via="b") == "state of x"


async def test_shards_stop_before_the_shutdown_of_a_litestar_application(workers: WebWorkers):
    await start_owner_and_forwarder(workers, in_litestar)
    await workers.stop("a")
    # In this order, a shard can still use resources such as a database pool to save its state.
    assert workers.events == ["shard stopped", "app shut down"]


async def test_requests_that_share_a_state_dict_get_their_own_shard(workers: WebWorkers):
    """Hypercorn 0.17 gives one dict to all HTTP/2 requests of a connection."""
    shared_state, both_have_arrived = {"pool": 1}, asyncio.Barrier(2)

    async def state(shard):
        yield f"state of {shard.key}"

    app = FastAPI()
    app.add_middleware(ShardMiddleware, key="/k/{key}", state=state, **workers.join_options("a"))

    @app.get("/k/{key}")
    async def describe(request: Request):
        await both_have_arrived.wait()
        return request.state.shard_state

    async def app_with_shared_state(scope, receive, send):
        await app(scope | {"state": shared_state}, receive, send)

    await workers.serve("a", app_with_shared_state)
    states = await asyncio.gather(*(workers.get_json(f"/k/{key}", via="a") for key in "xy"))
    assert states == ["state of x", "state of y"]
    assert shared_state == {"pool": 1}


async def serve_on_both(workers: WebWorkers, build, form="added"):
    """Serve `build()` as "a", which owns the key "x", and as "b"."""
    for name in "ab":
        app, options = build(), workers.join_options(name) | {"key": "/k/{key}"}
        if form == "wrapped":
            app = ShardMiddleware(app, **options)
        else:
            app.add_middleware(ShardMiddleware, **options)
        if form == "inside another":
            app.add_middleware(GZipMiddleware)
        await workers.serve(name, app)
        await workers.get("/k/x", via=name)


@pytest.mark.long
@pytest.mark.parametrize("form", ["added", "inside another", "wrapped"])
async def test_a_forwarded_request_has_the_body_limit_of_its_route(workers: WebWorkers, form):
    limits = {"default": None, "lower": 100, "higher": 500_000}

    async def read(request: Request):
        return len(await request.body())

    def build():
        app = FastAPI(max_body_size=1_000)
        for route, limit in limits.items():
            app.put(f"/k/x/{route}", max_body_size=limit)(read)
        app.put("/k/x/unread", max_body_size=500_000, status_code=202)(lambda: None)
        return app

    async def chunked(size):
        yield bytes(size)

    async def put(route, body, via):
        url = workers.url(f"/k/x/{route}", via=via)
        async with aiohttp.request("PUT", url, data=body) as response:
            return await response.json() if response.status == 200 else response.status

    await serve_on_both(workers, build, form)
    for via, body in itertools.product("ab", (bytes, chunked)):
        for route, size in itertools.product(limits, (100, 1_000, 1_001, 500_000, 500_001)):
            expected = size if size <= (limits[route] or 1_000) else 413
            assert await put(route, body(size), via) == expected, (via, body, route)
        assert await put("unread", body(2_000), via) == 202


@pytest.mark.long
@pytest.mark.parametrize("has_left", [True, False])
@pytest.mark.parametrize(("method", "body"), [("GET", None), ("POST", b""), ("POST", b"text")])
async def test_the_first_check_for_a_disconnect_is_right(
    workers: WebWorkers, monkeypatch, method, body, has_left
):
    arrived, deliver = [], Channel.deliver

    def record(channel, kind, payload):
        arrived.append(payload["type"] if kind is Kind.MESSAGE else kind)
        deliver(channel, kind, payload)

    async def check(request: Request):
        await workers.slow_requests_may_end.wait()
        assert not body or await request.body() == body
        workers.events.append(await request.is_disconnected())

    def build():
        app = FastAPI()
        app.add_api_route("/k/x/check", check, methods=[method])
        return app

    await serve_on_both(workers, build)
    monkeypatch.setattr(Channel, "deliver", record)
    url = workers.url("/k/x/check", via="b")
    sent = asyncio.ensure_future(workers.http.request(method, url, data=body))
    await until(lambda: Kind.READ in arrived)
    if has_left:
        sent.cancel()
        await until(lambda: "http.disconnect" in arrived)
    workers.slow_requests_may_end.set()
    assert await until(lambda: workers.events) == [has_left]
    assert has_left or await (await sent).read() == b"null"
