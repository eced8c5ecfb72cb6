"""A local stand-in for Telegram, Slack and a WebSocket service, with endless numbered messages."""

import asyncio
import contextlib
import itertools
from collections import defaultdict

from aiohttp import web
from aiohttp.test_utils import TestServer

INTERVAL_S = 0.3
# aiogram requires these fields in the response to Telegram's `getMe`.
BOT_FLAGS = (
    "can_join_groups",
    "can_read_all_group_messages",
    "supports_guest_queries",
    "supports_inline_queries",
    "needs_inline_query_location",
    "can_connect_to_business",
    "has_main_web_app",
    "has_topics_enabled",
    "allows_users_to_create_topics",
    "has_topic_sidebar",
    "can_manage_bots",
    "supports_join_request_queries",
)


class ChatServer:
    """Sends a tenant's messages to every client, until one of them acknowledges each."""

    def __init__(self):
        self._offsets, self._acknowledged = defaultdict(int), defaultdict(set)

    @contextlib.asynccontextmanager
    async def listening(self):
        app = web.Application()
        app.router.add_post("/bot{tenant}:test/getMe", self._get_me)
        app.router.add_post("/bot{tenant}:test/getUpdates", self._get_updates)
        app.router.add_post("/slack/{method}", self._call_slack)
        app.router.add_get("/socket/{tenant}", self._serve_socket)
        app.router.add_get("/events/{tenant}", self._serve_events_and_replies)
        async with TestServer(app) as server:
            yield str(server.make_url(""))

    async def _get_me(self, _request):
        user = {"id": 1, "is_bot": True, "first_name": "bot"} | dict.fromkeys(BOT_FLAGS, False)
        return web.json_response({"ok": True, "result": user})

    async def _get_updates(self, request):
        tenant, offset = request.match_info["tenant"], int((await request.post()).get("offset", 0))
        number = self._offsets[tenant] = max(offset, self._offsets[tenant])
        await asyncio.sleep(INTERVAL_S)
        chat = {"id": 1, "type": "private"}
        message = {"message_id": number, "date": 1, "chat": chat, "text": str(number)}
        update = {"update_id": number, "message": message}
        return web.json_response({"ok": True, "result": [update]})

    async def _call_slack(self, request):
        """Answer both `auth.test` and `apps.connections.open`."""
        tenant = request.headers["Authorization"].removeprefix("Bearer ")
        url = f"ws://{request.host}/socket/{tenant}"
        identity = {"team_id": "T", "user_id": "bot", "bot_id": "B"}
        return web.json_response({"ok": True, "url": url, **identity})

    async def _serve_socket(self, request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        acknowledged = self._acknowledged[request.match_info["tenant"]]
        sender = asyncio.create_task(self._send_events(socket, acknowledged, _slack_envelope))
        try:
            async for message in socket:
                acknowledged.add(message.json()["envelope_id"])
        finally:
            sender.cancel()
        return socket

    async def _serve_events_and_replies(self, request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        acknowledged = self._acknowledged[request.match_info["tenant"]]
        events = self._send_events(socket, acknowledged, lambda number: {"event": number})
        sender = asyncio.create_task(events)
        try:
            async for message in socket:
                acknowledged.add(number := message.json()["confirm"])
                await socket.send_json({"reply": number})
        finally:
            sender.cancel()
        return socket

    async def _send_events(self, socket, acknowledged, to_frame):
        with contextlib.suppress(ConnectionError):
            for number in map(str, itertools.count()):
                if number not in acknowledged:
                    await socket.send_json(to_frame(number))
                    await asyncio.sleep(INTERVAL_S)


def _slack_envelope(number):
    event = {"type": "message", "text": number, "user": "U", "channel": "C"}
    payload = {"type": "event_callback", "team_id": "T", "event": event}
    return {"type": "events_api", "envelope_id": number, "payload": payload}
