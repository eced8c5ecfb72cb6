"""A counter per key in a `Stored`, for the middleware's tests."""

# ruff: noqa: FAST003 - the middleware reads the key

import asyncio
import os
import time

from fastapi import BackgroundTasks, FastAPI, Request, WebSocket

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware


def increment(counter):
    counter["count"] += 1
    return counter["count"]


def build_app(name):
    """Responses name the worker that served them."""
    app = FastAPI()
    app.state.job_may_end = asyncio.Event()

    @app.post("/k/{key}")
    async def count(request: Request, *, waits: bool = False):
        count = increment(request.state.shard_state)
        if waits:
            await request.state.stored.save()
        return {"key": request.state.stored.key, "count": count, "worker": name}

    @app.get("/k/{key}")
    async def read(request: Request):
        return request.state.shard_state

    @app.post("/k/{key}/marks/{mark}")
    def add_marks(mark: str, request: Request):
        """Change the value in a thread, in two steps."""
        request.state.shard_state[f"first {mark}"] = True
        time.sleep(0.002)
        request.state.shard_state[f"second {mark}"] = True

    @app.post("/k/{key}/in-thread")
    def count_in_thread(request: Request, tasks: BackgroundTasks):
        """Count and wait for the save, and count again after the response."""
        increment(request.state.shard_state)
        request.state.stored.save_blocking()
        tasks.add_task(increment, request.state.shard_state)

    @app.post("/k/{key}/assign")
    async def assign(request: Request):
        request.state.shard_state = {"count": 7}

    @app.post("/k/{key}/reset")
    async def reset(request: Request):
        request.state.stored.value = {"count": 50}
        return increment(request.state.shard_state)

    @app.post("/k/{key}/job")
    async def start_job(request: Request):
        """Count once in a task, which waits until `app.state.job_may_end` is set."""

        async def job():
            with request.state.shard.in_use():
                await app.state.job_may_end.wait()
                increment(request.state.shard_state)

        app.state.job = asyncio.create_task(job())

    @app.post("/k/{key}/gift/{other}")
    async def count_other(other: str, request: Request):
        async with app.state.store.use(request.state.shard, other) as counter:
            return increment(counter.value)

    @app.delete("/k/{key}")
    @app.post("/k/{key}/delete")
    async def delete(request: Request):
        await request.state.stored.delete()

    @app.websocket("/k/{key}/ws")
    async def count_messages(socket: WebSocket):
        await socket.accept()
        async for _ in socket.iter_text():
            await socket.send_json(increment(socket.state.shard_state))

    return app


def create_app():
    """For a web server in another process."""
    app = build_app(os.environ["WORKER"])
    state = SqlStore(
        os.environ["STORE_URL"],
        default={"count": 0},
        save_within_s=float(os.environ.get("SAVE_WITHIN_S", "1")),
        respond_before_save="RESPONDS_FIRST" in os.environ,
        show_unsaved="SHOWS_UNSAVED" in os.environ,
    )
    limit = {"leave_timeout_s": 25} if "HAS_EXIT_LIMIT" in os.environ else {}
    app.add_middleware(
        ShardMiddleware, namespace="counts", key="/k/{key}", shard_count=4, state=state, **limit
    )
    return app
