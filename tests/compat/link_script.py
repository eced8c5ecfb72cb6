"""Forwards a fixed HTTP request and WebSocket between two web workers, and returns their frames.

A *link* is the connection over which the ASGI middleware forwards requests from the worker that
received them (the caller) to the shard's owner. Here it runs in memory. The recorder runs this
module under a release and `test_files_and_link.py` under the current code, to show that the wire
format is unchanged.
"""

import asyncio

import aiohttp
import msgspec

from shard_coordinator.asgi.forwarding import ForwardedRequest, forward
from shard_coordinator.asgi.link import WINDOW_BYTES, Kind, Link

SCOPE = {
    "asgi": {"version": "3.0", "spec_version": "2.4"},
    "http_version": "1.1",
    "path": "/k/zürich",
    "raw_path": b"/k/z%C3%BCrich",
    "query_string": b"a=1",
    "root_path": "/api",
    "headers": [(b"host", b"example"), (b"x-tag", b"1"), (b"x-tag", b"2")],
    "client": ("127.0.0.2", 1),
    "server": ("127.0.0.1", 80),
}
# By name: additions to the ASGI scope, the client's messages, and the application's responses.
EXCHANGES = {
    "http": (
        {"type": "http", "method": "POST", "scheme": "https"},
        [{"type": "http.request", "body": b"request"}],
        [
            {"type": "http.response.start", "status": 201, "headers": [(b"x-tag", b"3")]},
            # Larger than the flow control window.
            {"type": "http.response.body", "body": bytes(WINDOW_BYTES + 1000)},
        ],
    ),
    "websocket": (
        {"type": "websocket", "subprotocols": ["v1"], "extensions": {"tls": {}}},
        [{"type": "websocket.connect"}, {"type": "websocket.receive", "bytes": b"\xff"}],
        [
            {"type": "websocket.accept", "subprotocol": "v1"},
            {"type": "websocket.send", "text": "é"},
            {"type": "websocket.close", "code": 4000},
        ],
    ),
}


class _Socket:
    """One end of an in-memory WebSocket, which records the frames that it sends."""

    def __init__(self, incoming, outgoing):
        self.frames = []
        self.receive, self._outgoing = incoming.get, outgoing

    async def send_bytes(self, data):
        self.frames += msgspec.msgpack.decode(data)
        self._outgoing.put_nowait(aiohttp.WSMessage(aiohttp.WSMsgType.BINARY, data, None))


async def exchange_frames(name):
    scope, requests, responses = EXCHANGES[name]
    to_owner, to_caller, unread, opened = (asyncio.Queue() for _ in range(4))
    sockets = _Socket(to_caller, to_owner), _Socket(to_owner, to_caller)
    caller, owner = Link(sockets[0]), Link(sockets[1], lambda *frame: opened.put_nowait(frame))
    for message in requests[1:]:
        unread.put_nowait(message)

    async def serve():
        channel, payload = await opened.get()
        request = ForwardedRequest(channel, payload, {})
        assert [await request.receive() for _ in requests] == requests
        for message in responses:
            await channel.send(message)
        channel.close(Kind.END)
        owner.say_goodbye()

    tasks = [asyncio.create_task(work) for work in (owner.run(), caller.run(), serve())]
    await forward(
        caller, "zürich", SCOPE | scope, unread.get, asyncio.Queue().put, first=requests[0]
    )
    await asyncio.gather(*tasks[1:])
    to_owner.put_nowait(aiohttp.WSMessage(aiohttp.WSMsgType.CLOSED, None, None))
    await tasks[0]
    return {"caller": sockets[0].frames, "owner": sockets[1].frames}
