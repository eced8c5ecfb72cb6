"""Forwards fixed requests over the socket link, and returns the bytes that each end wrote.

The package `recorder` runs this module under a release, and `test_files_and_link.py` runs it under
the current code.
"""

import asyncio
import socket

import msgspec

from shard_coordinator.asgi.admission.client_watch import ClientWatch
from shard_coordinator.asgi.base.record import RECORD, RequestRecord
from shard_coordinator.asgi.forwarding import ForwardedRequest, forward, portable_scope
from shard_coordinator.link import unix
from shard_coordinator.link.addresses import WorkerAddress
from shard_coordinator.link.channels import WINDOW_BYTES, Kind
from shard_coordinator.link.control import Control
from shard_coordinator.link.identity import Credentials, Purpose
from shard_coordinator.link.wire import PROTOCOL, Wire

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
SOCKET_EXCHANGES = EXCHANGES | {
    # A small response takes one frame. The scope names the key of a `Stored`.
    "small": (
        {"type": "http", "method": "PUT", RECORD: RequestRecord(stored_key="cart")},
        [{"type": "http.request", "body": b"request"}],
        [
            {"type": "http.response.start", "status": 200, "headers": [(b"x-tag", b"3")]},
            {"type": "http.response.body", "body": b"response"},
        ],
    ),
}


def link_names():
    """Return the names by which two workers find, authenticate and question each other."""
    address = Credentials().address("10.0.0.1", 7000)
    fingerprint = WorkerAddress.parse(address).fingerprint
    return {
        "alpn": PROTOCOL,
        "socket": unix.socket_name(address).replace(fingerprint.hex(), "FINGERPRINT"),
        "proof_purposes": {purpose.name: purpose.value for purpose in Purpose},
        "lease_question": Control.HAS_LEASE,
    }


class _RecordingWire(Wire):
    received = b""

    def data_received(self, data):
        self.received += data
        super().data_received(data)


def _decode_stream(data):
    """Split a stream into its messages, and return the handshake and the frames of all batches."""
    messages = []
    while data:
        end = 4 + int.from_bytes(data[:4])
        messages.append(msgspec.msgpack.decode(data[4:end]))
        data = data[end:]
    handshake, *batches = messages
    return {"handshake": handshake, "frames": [frame for batch in batches for frame in batch]}


async def exchange_messages(name):
    """Run `SOCKET_EXCHANGES[name]`, and return what the caller and the owner sent."""
    scope, requests, responses = SOCKET_EXCHANGES[name]
    loop = asyncio.get_running_loop()
    caller_socket, owner_socket = socket.socketpair()
    _, caller = await loop.create_unix_connection(_RecordingWire, sock=caller_socket)
    _, owner = await loop.create_unix_connection(_RecordingWire, sock=owner_socket)
    caller.write_handshake("caller-0", "proof of the caller")
    await owner.read_handshake()
    owner.write_handshake("", "proof of the owner")
    await caller.read_handshake()

    client_messages, opened_channels = asyncio.Queue(), asyncio.Queue()
    for message in requests[1:]:
        client_messages.put_nowait(message)
    owner_link = owner.open_link(lambda *opened: opened_channels.put_nowait(opened))

    async def serve():
        channel, payload = await opened_channels.get()
        request = ForwardedRequest(channel, payload, {})
        assert [await request.receive() for _ in requests] == requests
        for message in responses:
            await channel.send(message)
        channel.close(Kind.END)
        owner_link.say_goodbye()

    scope = portable_scope(SCOPE | scope, {})
    client, discard_response = ClientWatch(scope, client_messages.get), asyncio.Queue().put
    await asyncio.gather(
        serve(),
        forward(caller.open_link(), SHARD_KEY, scope, client, discard_response, first=requests[0]),
        caller.wait_closed(),
        owner.wait_closed(),
    )
    return {"caller": _decode_stream(owner.received), "owner": _decode_stream(caller.received)}
