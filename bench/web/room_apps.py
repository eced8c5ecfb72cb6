"""Applications that send each WebSocket message to all members of its room, as uvicorn factories.

A member's first message is the PID of the worker that runs its handler.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, WebSocket, WebSocketDisconnect

from bench.web.apps import connect_redis, proxy_options, with_probes
from shard_coordinator import Shard
from shard_coordinator.asgi import ShardMiddleware


def sharded_rooms() -> FastAPI:
    """All members of a room meet in its owner."""

    async def no_members(_shard: Shard) -> AsyncIterator[set[WebSocket]]:
        yield set()

    app = FastAPI()
    app.add_middleware(
        ShardMiddleware, namespace="rooms", key="/rooms/{room}", state=no_members, **proxy_options()
    )

    @app.websocket("/rooms/{_room}")
    async def join(_room: str, socket: WebSocket) -> None:
        members = socket.state.shard_state
        async with _membership(members, socket):
            async for text in socket.iter_text():
                await _send_to_all(members, text)

    return with_probes(app)


def redis_rooms() -> FastAPI:
    """Each worker subscribes to a room once, and passes its messages to the members that it has."""
    store = connect_redis()
    subscriptions = store.pubsub(ignore_subscribe_messages=True)
    members_by_room: dict[str, set[WebSocket]] = {}

    async def relay() -> None:
        async for message in subscriptions.listen():
            members = members_by_room[message["channel"].decode()]
            await _send_to_all(members, message["data"].decode())

    @asynccontextmanager
    async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
        await subscriptions.subscribe("unused")  # `listen` ends if there is no subscription
        task = asyncio.create_task(relay())
        yield
        task.cancel()

    app = FastAPI(lifespan=lifespan)

    @app.websocket("/rooms/{room}")
    async def join(room: str, socket: WebSocket) -> None:
        if room not in members_by_room:
            members_by_room[room] = set()
            await subscriptions.subscribe(room)
        async with _membership(members_by_room[room], socket):
            async for text in socket.iter_text():
                await store.publish(room, text)

    return with_probes(app)


@asynccontextmanager
async def _membership(members: set[WebSocket], socket: WebSocket) -> AsyncIterator[None]:
    await socket.accept()
    members.add(socket)
    try:
        await socket.send_text(str(os.getpid()))
        yield
    finally:
        members.remove(socket)


async def _send_to_all(members: set[WebSocket], text: str) -> None:
    for member in list(members):
        try:  # noqa: SIM105 - `suppress` would add to the measured cost
            await member.send_text(text)
        except WebSocketDisconnect:
            pass
