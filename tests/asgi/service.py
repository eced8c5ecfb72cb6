"""The FastAPI application of the middleware tests, with one route for each kind of request.

The tests add `ShardMiddleware`, which takes the shard key from paths under `/k/{key}`.
"""

# ruff: noqa: FAST003 - the middleware reads the key

import asyncio
import contextlib
import hashlib
import time

from fastapi import FastAPI, Request, Response, WebSocket, WebSocketDisconnect
from fastapi.responses import StreamingResponse

from shard_coordinator import Misdirected


def burn(cpu_s):
    """Keep the calling thread busy for this much CPU time."""
    ends_at = time.thread_time() + cpu_s
    while time.thread_time() < ends_at:
        pass


def build_app(name, events, slow_requests_may_end):
    """Build the application of the worker `name`.

    Handlers append what they do to the list `events`. The `slow` route responds once the
    `asyncio.Event` `slow_requests_may_end` is set.
    """

    @contextlib.asynccontextmanager
    async def lifespan(_app):
        yield {"pool": name}
        events.append("app shut down")

    app = FastAPI(lifespan=lifespan, title=name)

    @app.get("/plain")
    async def plain():
        return name

    @app.get("/k/{key}")
    async def describe(request: Request):
        return {
            "worker": name,
            "shard": request.state.shard.key,
            "state": request.state.shard_state,
            "app": [request.app.title, getattr(request.state, "pool", None)],
            "client": request.client.host,
            "url": str(request.url),
            "tags": request.headers.getlist("x-tag"),
        }

    @app.post("/k/{key}/digest")
    async def digest(request: Request):
        events.append("digest")
        return hashlib.sha256(await request.body()).hexdigest()

    @app.get("/k/{key}/bytes")
    async def many_bytes(count: int, status: int = 200):
        events.append("bytes")
        return Response(bytes(range(250)) * count, status)

    @app.get("/k/{key}/fail")
    async def fail():
        events.append("fail")
        raise Misdirected("raised by the application")

    @app.get("/k/{key}/slow")
    async def slow():
        events.append("slow request began")
        try:
            await slow_requests_may_end.wait()
        finally:
            events.append("slow request ended")
        return name

    @app.get("/k/{key}/loop")
    async def on_the_loop(cpu_s: float):
        events.append("burn")
        # Shows in `events` whether the loop ran an iteration between two such requests.
        asyncio.get_running_loop().call_soon(events.append, "next iteration")
        burn(cpu_s)

    @app.get("/k/{key}/thread")
    def in_a_thread(cpu_s: float):
        burn(cpu_s)

    @app.get("/k/{key}/stream")
    async def stream(kind: str = "text/event-stream", size: int = 1, pause_s: float = 600):
        async def chunks():
            while True:
                events.append("chunk")
                yield f"data: {name * size}\n\n"
                await asyncio.sleep(pause_s)

        return StreamingResponse(chunks(), media_type=kind)

    @app.websocket("/k/{key}/ws")
    async def echo(socket: WebSocket):
        await socket.accept(subprotocol=next(iter(socket.scope["subprotocols"]), None))
        try:
            while True:
                await socket.send_bytes(f"{name}:{await socket.receive_text()}".encode())
        except WebSocketDisconnect as closed:
            events.append(f"WebSocket closed with {closed.code}")

    return app
