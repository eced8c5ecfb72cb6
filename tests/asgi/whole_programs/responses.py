"""An application with each kind of response, which runs with or without `ShardMiddleware`.

`/ID/KIND` begins its response, and ends it once the file `ID.end` exists. The ID is also the shard
key. The file `ID.log` records when the work began, when it was done, and when its shard was saved.
It is plain ASGI, so that workers start quickly.
"""

import asyncio
import contextlib
import json
import os
from pathlib import Path

FIRST, REST = b"data: first\n\n", b"data: %s\n\n" % (b"x" * 300_000)
LARGE_BYTES = 12 * 2**20  # more than the buffers of a connection hold
jobs = set()


def record(work_id, step):
    with Path(f"{work_id}.log").open("a") as log:
        log.write(f"{step}\n")


async def work(work_id):
    record(work_id, f"began in-{os.getpid()}")
    try:
        while not Path(f"{work_id}.end").exists():  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.2)
        record(work_id, "done")
    finally:
        record(work_id, "ended")


async def start(send, headers=()):
    await send({"type": "http.response.start", "status": 200, "headers": list(headers)})


async def write(send, body, *, more=False):
    await send({"type": "http.response.body", "body": body, "more_body": more})


async def read(receive):
    message = await receive()
    return message.get("body", b"") + (await read(receive) if message.get("more_body") else b"")


async def serve_websocket(work_id, receive, send):
    await receive()
    await send({"type": "websocket.accept"})
    record(work_id, "began")
    while (message := await receive())["type"] == "websocket.receive":
        await send({"type": "websocket.send", "text": message["text"]})


async def run_job(work_id, shard):
    with shard.in_use() if shard else contextlib.nullcontext():
        await work(work_id)


async def serve_http(work_id, kind, scope, receive, send):
    match kind:
        case "plain" | "background" | "job":
            if kind == "job":
                jobs.add(asyncio.create_task(run_job(work_id, scope.get("state", {}).get("shard"))))
            await start(send, [(b"content-length", b"%d" % len(FIRST))])
            await write(send, FIRST)
            if kind == "background":
                await work(work_id)
        case "slow":
            await work(work_id)
            await start(send)
            await write(send, FIRST + REST)
        case "large":
            record(work_id, "began")
            await start(send)
            await write(send, bytes(LARGE_BYTES))
        case "upload":
            record(work_id, "began")
            body = await read(receive)
            await start(send)
            await write(send, body)
        case _:
            headers = {
                "events": [(b"content-type", b"text/event-stream")],
                "download": [(b"content-length", b"%d" % len(FIRST + REST))],
            }
            await start(send, headers.get(kind, ()))
            await write(send, FIRST, more=True)
            await work(work_id)
            await write(send, REST)


async def application(scope, receive, send):
    if scope["type"] == "lifespan":
        for _ in ("startup", "shutdown"):
            await send({"type": f"{(await receive())['type']}.complete"})
        return
    _, work_id, kind = scope["path"].split("/")
    if scope["type"] == "websocket":
        await serve_websocket(work_id, receive, send)
    else:
        await serve_http(work_id, kind, scope, receive, send)


async def saving(shard):
    yield
    record(shard.key, "saved")


def create_app():
    """MODE is "bare", "keyed" or "sticky". OPTIONS has more options of the middleware, as JSON."""
    mode = os.environ["MODE"]
    if mode == "bare":
        return application
    from shard_coordinator.asgi import ShardMiddleware, Sticky

    options = json.loads(os.environ["OPTIONS"]) | {"namespace": mode, "ready_path": "/ready/plain"}
    if mode == "sticky":
        return ShardMiddleware(application, key=Sticky(header="x-session"), **options)
    return ShardMiddleware(application, key="/{id}", state=saving, **options)
