"""Rooms with several kinds of WebSocket handler, for web servers in other processes.

A message is "ID SECONDS", and is answered after that time. Each line of the file `journal` has a
worker, a shard, a step and the ID of a message or a socket, or the time of a save.
"""

import asyncio
import contextlib
import json
import os
import time
import uuid
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocketDisconnect

from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.sockets import room_programs

WORKER = os.environ["SHARDCTL_WORKER_NAME"]


def record(shard, step, name="-"):
    with Path("journal").open("a") as journal:
        journal.write(f"{WORKER} {shard.key} {step} {name}\n")


def save_counts(counts):
    with Path("counts").open("a") as file:
        file.write(json.dumps(counts) + "\n")


async def read_messages(socket, respond):
    while True:
        name, seconds = (await socket.receive_text()).split()
        record(socket.state.shard, "began", name)
        await asyncio.sleep(float(seconds))
        record(socket.state.shard, "finished", name)
        await respond(name)


async def receive_loop(socket):
    await read_messages(socket, socket.send_text)


async def only_send(socket):
    await socket.receive_text()  # the subscription
    while True:
        await socket.send_text("news")
        await asyncio.sleep(0.1)


async def fill_buffers(socket):
    """Send to a client that does not read, and record when a send blocks."""
    while True:
        timer = asyncio.get_running_loop().call_later(1, record, socket.state.shard, "blocked")
        await socket.send_text("x" * 100_000)
        timer.cancel()


async def reader_and_writer(socket):
    responses = asyncio.Queue()

    async def write():
        while True:
            await socket.send_text(await responses.get())

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(read_messages(socket, responses.put))
        tasks.create_task(write())


async def serve(socket):
    handlers = {
        "loop": receive_loop,
        "feed": only_send,
        "tasks": reader_and_writer,
        "full": fill_buffers,
    }
    shard, name = socket.state.shard, uuid.uuid4().hex
    await socket.accept()
    record(shard, "joined", name)
    try:
        await socket.send_text(WORKER)
        await handlers[socket.path_params["room"].partition("-")[0]](socket)
    except* WebSocketDisconnect, RuntimeError:  # some servers raise the latter at a late send
        pass
    await asyncio.sleep(0.01)
    record(shard, "left", name)


async def subscribe(socket):
    """Wait for news that never comes."""
    await socket.accept()
    await socket.receive_text()
    await asyncio.Event().wait()


async def announce_departure(socket):
    members = socket.state.shard_state.members
    await socket.accept()
    members.append(socket)
    await socket.receive()
    members.remove(socket)
    with contextlib.suppress(WebSocketDisconnect, RuntimeError):
        for member in list(members):
            await member.send_text("left")


async def run_shard(shard):
    record(shard, "loaded")
    state = SimpleNamespace(members=[], counts=Counter())
    yield state
    save_counts(state.counts)
    await asyncio.sleep(0.05)
    record(shard, "saved", time.time())


app = Starlette(
    routes=[
        WebSocketRoute("/rooms/{room}", serve),
        WebSocketRoute("/rooms/{room}/news", subscribe),
        WebSocketRoute("/rooms/{room}/members", announce_departure),
        *room_programs.ROUTES,
        Route("/rooms/{room}", Response(WORKER)),
    ]
)
app.add_middleware(
    ShardMiddleware,
    namespace="rooms",
    key="/rooms/{room}",
    shard_count=int(os.environ["ROOM_SHARDS"]),
    state=run_shard,
    ready_path="/ready",
)
