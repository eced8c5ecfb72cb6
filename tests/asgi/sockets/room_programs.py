"""Programs that depend on their clean-ups, or whose clients never resend, for `socket_app.py`.

Each records its steps in the shard's state, so a step counts only if it happens before the save.
"""

import asyncio
import contextlib
from collections import defaultdict

import django.conf
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.middleware import BaseMiddleware
from starlette.routing import WebSocketRoute

django.conf.settings.configure(
    CHANNEL_LAYERS={"default": {"BACKEND": "channels.layers.InMemoryChannelLayer"}}
)
members_by_path, tickers = defaultdict(list), []


def count(scope, step):
    scope["state"]["shard_state"].counts[step] += 1


class Consumer(AsyncWebsocketConsumer):
    async def connect(self):
        self.groups = [self.scope["path_params"]["room"]]
        await self.channel_layer.group_add(self.groups[0], self.channel_name)
        await self.accept()

    async def disconnect(self, _code):
        count(self.scope, "channels")
        await self.channel_layer.group_send(self.groups[0], {"type": "goodbye"})

    async def goodbye(self, _event):
        await self.send("left")


async def broadcast(members, text):
    for member in list(members):
        with contextlib.suppress(Exception):
            await member.send_text(text)


async def tick(members):
    while members:
        await broadcast(members, "tick")
        await asyncio.sleep(0.05)


async def ticker(socket):
    members = members_by_path[socket.url.path]
    await socket.accept()
    members.append(socket)
    if len(members) == 1:
        tickers.append(asyncio.create_task(tick(members)))
    await socket.receive()
    members.remove(socket)
    for member in list(members):
        await member.send_text("left")
    count(socket.scope, "ticker")


async def audio(socket):
    await socket.accept()
    async for frame in socket.iter_text():
        count(socket.scope, "audio")
        await socket.send_text(frame)


async def chat(socket):
    members = members_by_path[socket.url.path]
    await socket.accept()
    members.append(socket)
    try:
        async for line in socket.iter_text():
            count(socket.scope, "chat")
            await broadcast(members, line)
    finally:
        members.remove(socket)


async def assistant(socket):
    await socket.accept()
    async for seconds in socket.iter_text():
        await asyncio.sleep(float(seconds))
        await socket.send_text("summary")


ROUTES = [
    # Starlette would call a plain function with its own `WebSocket`.
    WebSocketRoute("/rooms/{room}/channels", BaseMiddleware(Consumer.as_asgi())),
    *(
        WebSocketRoute(f"/rooms/{{room}}/{handler.__name__}", handler)
        for handler in (ticker, audio, chat, assistant)
    ),
]
