"""Fuzz targets for the link between web workers, on both of its ends and without sockets.

The first byte of an input sets how the rest is split into reads. A peer that has not proved its
identity may cause no exception. One that has may end its own connection with a malformed batch, but
every request on that connection must then end too.
"""

import asyncio
import base64
import contextlib
import functools
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from shard_coordinator.asgi.admission.client_watch import ClientWatch
from shard_coordinator.asgi.forwarding import forward
from shard_coordinator.asgi.incoming import serve_forwarded
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.asgi.link.server import PeerServer
from shard_coordinator.errors import Misdirected
from shard_coordinator.link.channels import Kind
from shard_coordinator.link.control import Control
from shard_coordinator.link.health import PeerHealth
from shard_coordinator.link.identity import Credentials, Purpose
from shard_coordinator.link.wire import Wire
from shard_coordinator.values.errors import describe_error
from shard_coordinator.wire.protocol import RoutedExecutor
from tests.fuzz.target import Target, run
from tests.fuzz.targets import split_into_reads

pack = msgspec.msgpack.encode
UNDECODABLE: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError, TypeError)
STEPS_MAX: Final = 50
"""The iterations of the event loop in which all tasks must end."""
OWNED: Final = "owned"
LOAD: Final = {"sessions": 1, "cpu": 0.5}
HTTP: Final = {"type": "http", "method": "POST", "path": "/", "headers": [[b"a", b"b"]]}
WEBSOCKET: Final = {"type": "websocket", "path": "/", "headers": [], "client": ["h", 1]}
START: Final = {"type": "http.response.start", "status": 200, "headers": [[b"a", b"b"]]}
BODY: Final = {"type": "http.response.body", "body": b"x"}


def fixed_credentials(seed: bytes) -> Credentials:
    """Return the same key pair in every process, so that a saved input fails again."""
    key = Ed25519PrivateKey.from_private_bytes(seed * 32)
    with mock.patch.object(Ed25519PrivateKey, "generate", return_value=key):
        return Credentials()


CALLER, OWNER = fixed_credentials(b"c"), fixed_credentials(b"o")
CALLER_ADDRESS, OWNER_ADDRESS = CALLER.address("127.0.0.1", 1), OWNER.address("127.0.0.1", 2)
CALL: Final = ("caller", str(CALLER.proof_for(OWNER_ADDRESS, Purpose.UNIX_CALL)))
ACCEPTANCE: Final = ("", str(OWNER.proof_for(CALLER_ADDRESS, Purpose.RESPONSE)))


class Connection:
    """The transport of a `Wire`. Like asyncio's, it closes if the protocol raises an exception."""

    def __init__(self, wire: Wire) -> None:
        self.wire, self.written, self.is_closed = wire, b"", False
        self.error: Exception | None = None
        wire.connection_made(self)

    def get_extra_info(self, _name: str) -> None:
        return None

    def is_closing(self) -> bool:
        return self.is_closed

    def write(self, data: bytes) -> None:
        self.written += data

    def abort(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            asyncio.get_running_loop().call_soon(self.wire.connection_lost, None)

    close = abort

    async def receive(self, reads: Iterable[bytes]) -> None:
        """Deliver the reads, and then end the connection."""
        for read in reads:
            if self.is_closed:
                break
            try:
                self.wire.data_received(read)
            except UNDECODABLE as error:
                self.error = error
                self.abort()
            await asyncio.sleep(0)
        for _ in range(5):
            await asyncio.sleep(0)
        self.abort()
        for _ in range(STEPS_MAX):
            await asyncio.sleep(0)
            if len(asyncio.all_tasks()) == 1:
                break
        assert len(asyncio.all_tasks()) == 1, "a request outlives its connection"
        assert self.wire.link is None or not self.wire.link.channels


def stream(*messages: object) -> bytes:
    return b"".join(len(body).to_bytes(4) + body for body in map(pack, messages))


def messages_in(data: bytes) -> list[bytes]:
    messages = []
    while len(data) >= (end := 4 + int.from_bytes(data[:4])):
        messages.append(data[4:end])
        data = data[end:]
    return messages


def frames_in(data: bytes) -> tuple[list[tuple[int, Kind, Any]], bool]:
    """Return the frames before the first malformed batch, and whether there is none."""
    frames = []
    for batch in filter(None, messages_in(data)):
        try:
            frames += msgspec.msgpack.decode(batch, type=list[tuple[int, Kind, Any]])
        except UNDECODABLE:
            return frames, False
    return frames, all(isinstance(size, int) for _, kind, size in frames if kind is Kind.CREDIT)


def starts_with(data: bytes, handshake: tuple[str, str]) -> bool:
    """Whether the first message is the handshake. Base64 has many spellings of one proof."""
    with contextlib.suppress(IndexError, ValueError, *UNDECODABLE):
        first, proof = msgspec.msgpack.decode(messages_in(data)[0], type=tuple[str, str])
        decoded = [base64.urlsafe_b64decode(f"{text}==") for text in (proof, handshake[1])]
        return first == handshake[0] and decoded[0] == decoded[1]
    return False


def fuzz_handshake(data: bytes) -> None:
    """Send the input to an owner and to a caller. Each may open a link only for the right proof."""

    async def as_owner() -> Connection:
        executors = {"caller": RoutedExecutor(CALLER_ADDRESS), "other": RoutedExecutor("http://h")}
        router = SimpleNamespace(
            executors=lambda: executors, _find_departed=lambda *_: asyncio.sleep(0)
        )
        server = PeerServer(OWNER, router, PeerHealth(), lambda *_: asyncio.sleep(0))
        connection = Connection(Wire(server._connected))
        tasks = [*server._connections]
        await connection.receive(split_into_reads(data))
        if connection.wire.link is None:
            await asyncio.gather(*tasks)
            assert ACCEPTANCE[1].encode() not in connection.written
        else:
            await asyncio.gather(*tasks, return_exceptions=True)  # a malformed batch may follow
        return connection

    async def as_caller() -> bool:
        connection = Connection(Wire())
        task = asyncio.create_task(client()._shake_hands(connection.wire, OWNER_ADDRESS, "caller"))
        await connection.receive(split_into_reads(data))
        assert connection.error is None
        with contextlib.suppress(ConnectionError):
            await task
            return True
        return False

    connection = run(as_owner())
    assert connection.wire.link is not None or connection.error is None
    assert (connection.wire.link is not None) == starts_with(data[1:], CALL)
    assert run(as_caller()) == starts_with(data[1:], ACCEPTANCE)


@functools.cache
def client() -> PeerClient:
    return PeerClient(CALLER)


class Worker:
    """Stands in for a worker that owns one shard, and for its parts."""

    name, is_connected, switchboard = "owner", True, None
    slots = file_check = None
    turns = SimpleNamespace(try_request=lambda _: True)

    def __init__(self) -> None:
        self.lifespan = {"state": {"a": 1}}
        self.executor = self.shards = self
        requests = SimpleNamespace(serve=functools.partial(self.serve, None))
        self.sessions = SimpleNamespace(admit=lambda _: True, requests=requests, load=LOAD)
        self.calls = 0

    def owned(self, key: object) -> object:
        return key if key == OWNED else None

    async def admit(self, *_arguments: object) -> bool:
        return True

    async def wait_for_turn(self, *_arguments: object) -> None:
        pass

    async def serve(self, _shard: object, app: Any, *arguments: Any) -> None:
        await app(*arguments)

    async def app(self, _scope: object, receive: Any, send: Any) -> None:
        self.calls += 1
        await send(dict(START))
        while (await receive()).get("more_body"):
            await send({**BODY, "more_body": True})
        await send(BODY)


def fuzz_owner(data: bytes) -> None:
    """Fuzz the frames that an owner gets. It may reject only what its application did not see."""
    opened = []

    async def serve(channel: Any, request: Any) -> None:
        worker = Worker()
        await serve_forwarded(worker, channel, request)
        opened.append((request, channel.last, worker.calls))

    async def main() -> Connection:
        connection, tasks = Connection(Wire()), []
        connection.wire.open_link(
            lambda *request: tasks.append(asyncio.create_task(serve(*request)))
        )
        await connection.receive(split_into_reads(data))
        await asyncio.gather(*tasks)
        return connection

    connection = run(main())
    frames, is_well_formed = frames_in(data[1:])
    assert connection.error is None or not is_well_formed
    assert frames_in(connection.written)[1]
    closed_by_caller = any(kind >= Kind.GOODBYE for _, kind, _ in frames)
    for request, (kind, payload), calls in opened:
        key = request[0] if isinstance(request, list) and request else None
        assert calls <= (key in (OWNED, Control.NEW_SESSION, Control.EXISTING_SESSION))
        if not closed_by_caller:
            assert not (calls and kind is Kind.REJECT), "the caller would send it again"
            if kind is Kind.END and key in (Control.LOAD, Control.HAS_LEASE):
                assert payload == (LOAD if key == Control.LOAD else True)


def fuzz_caller(data: bytes) -> None:
    """Fuzz the responses to three requests. Only one that the owner rejected may be retried."""

    async def receive() -> dict[str, Any]:
        return {"type": "http.disconnect"}

    async def send(_message: object) -> None:
        pass

    async def main() -> list[Any]:
        connection = Connection(Wire())
        link = connection.wire.open_link()
        peers = client()
        peers._links[OWNER_ADDRESS] = asyncio.get_running_loop().create_future()
        peers._links[OWNER_ADDRESS].set_result(link)
        outcomes = asyncio.gather(
            forward(link, OWNED, dict(HTTP), ClientWatch(HTTP, receive), send, first=None),
            forward(
                link, OWNED, dict(WEBSOCKET), ClientWatch(WEBSOCKET, receive), send, first=None
            ),
            peers.ask(OWNER_ADDRESS, "caller", Control.LOAD, 3600),
            return_exceptions=True,
        )
        await asyncio.sleep(0)
        await connection.receive(split_into_reads(data))
        assert connection.error is None or not is_well_formed
        return await outcomes

    frames, is_well_formed = frames_in(data[1:])
    *requests, answer = run(main())
    for number, outcome in enumerate(requests, 1):
        if isinstance(outcome, Misdirected):
            assert any(
                kind is Kind.GOODBYE or (channel, kind) == (number, Kind.REJECT)
                for channel, kind, _ in frames
            )
    if answer is not None:
        assert repr((3, Kind.END, answer)) in map(repr, frames)  # NaN is not equal to itself


def request(key: str, scope: dict[str, Any] = HTTP, first: object = None) -> list[Any]:
    return [key, scope, first]


UPLOAD: Final = {"type": "http.request", "body": b"x", "more_body": True}
FAILURE: Final = {"text": "x", **describe_error(KeyError("k"))}
MODULES: Final = tuple(
    f"shard_coordinator.{one}" for one in ("link", "asgi.link", "asgi.incoming", "asgi.forwarding")
)
TARGETS: Final = {
    "link_handshake": Target(
        fuzz_handshake,
        MODULES,
        [
            b"\xff" + stream(CALL, [[1, Kind.OPEN, request(OWNED)]]),
            b"\x3f" + stream(ACCEPTANCE),
            b"\xff" + stream(("other", CALL[1])),
            b"\xff" + stream(("caller", str(CALLER.proof_for(OWNER_ADDRESS, Purpose.TLS_CALL)))),
            b"\xff" + stream(("", str(OWNER.proof_for(OWNER_ADDRESS, Purpose.RESPONSE)))),
            b"\x07" + stream(("this worker is exiting", "")),
        ],
    ),
    "link_owner": Target(
        fuzz_owner,
        MODULES,
        [
            *(b"\xff" + stream([[1, Kind.OPEN, request(key)]]) for key in (*Control, "elsewhere")),
            b"\x1f"
            + stream(
                [[1, Kind.OPEN, request(OWNED, HTTP, UPLOAD)], [1, Kind.CREDIT, 9]],
                [[1, Kind.MESSAGE, {"type": "http.request"}]],
            )
            + bytes(4),  # a ping
            b"\xff" + stream([[1, Kind.OPEN, request(OWNED, WEBSOCKET)]], [[1, Kind.ABORT, ""]]),
        ],
    ),
    "link_caller": Target(
        fuzz_caller,
        MODULES,
        [
            b"\xff" + stream([[1, Kind.RESPONSE, [START, b"x"]], [3, Kind.END, LOAD]]),
            b"\x1f"
            + stream(
                [[1, Kind.READ, None], [1, Kind.MESSAGE, START], [1, Kind.CREDIT, 9]],
                [[1, Kind.MESSAGE, BODY], [1, Kind.END, ""]],
            ),
            b"\xff"
            + stream([[2, Kind.MESSAGE, {"type": "websocket.accept"}], [2, Kind.ABORT, ""]]),
            b"\xff" + stream([[1, Kind.FAIL, FAILURE], [2, Kind.REJECT, ""], [3, Kind.FAIL, "x"]]),
            b"\xff" + stream([], [[0, Kind.GOODBYE, None]]),
        ],
    ),
}
