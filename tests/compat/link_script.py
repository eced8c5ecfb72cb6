"""Forwards a fixed HTTP request and WebSocket between two web workers, and returns their frames.

A *link* is the connection over which the ASGI middleware forwards requests from the worker that
received them (the caller) to the shard's owner. Here it runs in memory. Each request has its own
*channel* on the link. The package `recorder` runs this module under an earlier release and stores
the frames. `test_files_and_link.py` runs it under the current code, to show that the wire format is
unchanged.
"""

import asyncio

import aiohttp
import msgspec

from shard_coordinator.asgi.forwarding import ForwardedRequest, forward
from shard_coordinator.asgi.link.channels import WINDOW_BYTES, Kind
from shard_coordinator.asgi.link.old_link import WebSocketLink as Link

SHARD_KEY = "zürich"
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
    """Run `EXCHANGES[name]`, and return the frames that the caller and the owner sent."""
    scope, requests, responses = EXCHANGES[name]
    to_owner, to_caller = asyncio.Queue(), asyncio.Queue()
    client_messages, opened_channels = asyncio.Queue(), asyncio.Queue()
    caller_socket = _Socket(incoming=to_caller, outgoing=to_owner)
    owner_socket = _Socket(incoming=to_owner, outgoing=to_caller)
    caller = Link(caller_socket)
    # The owner's callback receives each channel that the caller opens, with its first payload.
    owner = Link(
        owner_socket, lambda channel, payload: opened_channels.put_nowait((channel, payload))
    )
    # `forward` is given the client's first message, and reads the others from this queue.
    for message in requests[1:]:
        client_messages.put_nowait(message)

    async def serve():
        """Act as the owner's application: read the request, respond, and end the link."""
        channel, payload = await opened_channels.get()
        lifespan_scope = {}  # the application has no state from its startup
        request = ForwardedRequest(channel, payload, lifespan_scope)
        assert [await request.receive() for _ in requests] == requests
        for message in responses:
            await channel.send(message)
        channel.close(Kind.END)
        owner.say_goodbye()

    owner_task = asyncio.create_task(owner.run())
    caller_task = asyncio.create_task(caller.run())
    serve_task = asyncio.create_task(serve())
    receive, discard_response = client_messages.get, asyncio.Queue().put
    await forward(caller, SHARD_KEY, SCOPE | scope, receive, discard_response, first=requests[0])
    await asyncio.gather(caller_task, serve_task)
    # The owner's side runs until its socket closes.
    to_owner.put_nowait(aiohttp.WSMessage(aiohttp.WSMsgType.CLOSED, None, None))
    await owner_task
    return {"caller": caller_socket.frames, "owner": owner_socket.frames}
