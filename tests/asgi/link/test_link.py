"""Links, over which one ASGI worker forwards requests to another.

A link is one connection that carries the frames of many requests in batches. It uses a Unix socket
between workers on one machine, and otherwise TLS.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers.events` lists what the shards and handlers of all workers did.
`workers[NAME]` is the middleware's internal `Worker`.
"""

import asyncio
import hashlib
import io
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest
import uvloop

from shard_coordinator.asgi.admission.client_watch import ClientWatch
from shard_coordinator.asgi.forwarding import forward
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.asgi.link.server import PeerServer
from shard_coordinator.link import channels as channels_module
from shard_coordinator.link import peers, server, unix, wire
from shard_coordinator.link.channels import Kind, Link
from shard_coordinator.link.health import TICK_S, PeerHealth
from shard_coordinator.link.identity import Credentials
from shard_coordinator.link.wire import Wire
from tests.asgi.workers import WebWorkers
from tests.client.handles import ManualClock
from tests.waiting import until

on_both_sockets = pytest.mark.parametrize("is_unix", [True, False], ids=["unix", "tls"])


class RecordingTransport:
    """Stands in for a socket, and keeps what is written to it."""

    def __init__(self):
        self.written, self.is_aborted = [], False
        self.write, self.get_extra_info = self.written.append, {}.get

    def is_closing(self):
        return self.is_aborted

    def abort(self):
        self.is_aborted = True


def connected_wire():
    end = Wire()
    end.connection_made(RecordingTransport())
    return end


async def test_the_frames_of_one_loop_iteration_share_a_batch():
    batches = []
    link = Link(lambda data: batches.append([frame[2] for frame in msgspec.msgpack.decode(data)]))
    link.open("a")
    link.open("b")
    await asyncio.sleep(0)
    link.open("c")
    await asyncio.sleep(0)
    assert batches == [["a", "b"], ["c"]]


START = {"type": "http.response.start", "status": 200, "headers": [(b"x-tag", b"1")]}


def body_message(body, **fields):
    return {"type": "http.response.body", "body": body, **fields}


@pytest.mark.parametrize(
    ("messages", "kinds"),
    [
        ([START, body_message(b"small")], [Kind.RESPONSE]),
        ([START, "pause", body_message(b"late")], [Kind.MESSAGE] * 2 + [Kind.END]),
        (
            [START, body_message(b"a", more_body=True), body_message(b"b")],
            [Kind.MESSAGE] * 3 + [Kind.END],
        ),
        (
            [START | {"trailers": True}, body_message(b"a"), {"type": "http.response.trailers"}],
            [Kind.MESSAGE] * 3 + [Kind.END],
        ),
    ],
    ids=["whole", "late body", "streamed", "trailers"],
)
async def test_only_a_whole_small_response_takes_one_frame(messages, kinds):
    async def respond(channel):
        for message in messages:
            await (asyncio.sleep(0) if message == "pause" else channel.send(message))
        channel.close(Kind.END)

    def send_to_caller(batch):
        sent.extend(kind for _, kind, _ in msgspec.msgpack.decode(batch))
        caller.receive(batch)

    async def record(message):
        received.append(message)

    sent, received = [], []
    async with asyncio.TaskGroup() as tasks:
        owner = Link(send_to_caller, lambda channel, _: tasks.create_task(respond(channel)))
        caller = Link(owner.receive)
        scope = {"type": "http"}
        client = ClientWatch(scope, asyncio.Event().wait)
        await forward(caller, "x", scope, client, record, first=None)
    assert sent == kinds
    assert received == [message for message in messages if message != "pause"]
    assert caller.channels == owner.channels == {}


@pytest.mark.parametrize(
    "messages",
    [
        [START, *[body_message(b"token", more_body=True)] * 3, body_message(b"")],
        [{"type": "websocket.accept"}, *[{"type": "websocket.send", "text": "working"}] * 3],
    ],
    ids=["streamed", "socket"],
)
async def test_the_applications_message_has_left_when_its_send_returns(messages):
    batches, channels = [], []
    caller = Link(Link(batches.append, lambda channel, _: channels.append(channel)).receive)
    for _ in range(2):
        caller.open(None)
    caller.flush()
    for channel in channels:
        for message in messages:
            count = len(batches)
            await channel.send(message)
            assert len(batches) == count + (message is not START)


async def test_only_a_burst_of_whole_responses_shares_a_batch(monkeypatch):
    clock, batches, opened, counts = ManualClock(), [], [], []
    monkeypatch.setattr(channels_module, "time", SimpleNamespace(monotonic=clock))
    caller = Link(Link(batches.append, lambda channel, _: opened.append(channel)).receive)
    for _ in range(6):
        caller.open(None)
    caller.flush()
    for channel, pause_s in zip(opened, [0, 0.001, 0.001, 0.01, 0, 0], strict=True):
        clock.now += pause_s
        await channel.send(START)
        await channel.send(body_message(b"whole"))
        counts.append(len(batches))
    assert counts == [1, 1, 1, 2, 2, 3]


@pytest.mark.parametrize("chunk_bytes", [1, 3, 7, 10_000])
async def test_messages_arrive_whole_however_the_socket_splits_them(chunk_bytes, monkeypatch):
    monkeypatch.setattr(wire, "_BACKLOG_RESPONSE_S", 3600)
    caller, owner, requests = connected_wire(), connected_wire(), []
    link = caller.open_link()
    owner.open_link(lambda _channel, request: requests.append(request))
    for request in ("a", "b" * 300, "c"):
        link.open(request)
        link.flush()
        caller.write(b"")  # a ping
    data = b"".join(caller.transport.written)
    for start in range(0, len(data), chunk_bytes):
        owner.data_received(data[start : start + chunk_bytes])
    assert requests == ["a", "b" * 300, "c"]
    # One response to each ping. A partial message gets one too, as a ping may be stuck behind it.
    assert len(owner.transport.written) == 3 + (chunk_bytes < len(data))


async def test_a_caller_may_send_only_a_short_handshake():
    owner = connected_wire()
    owner.data_received((10**9).to_bytes(4) + bytes(5000))
    assert owner.transport.is_aborted


@pytest.mark.parametrize("responds", [True, False])
@pytest.mark.parametrize("is_incoming", [True, False])
async def test_a_link_ends_only_if_the_other_worker_ignores_a_ping(responds, is_incoming):
    here, there, health = connected_wire(), connected_wire(), PeerHealth()
    here.open_link()
    there.open_link()
    there.transport.write = here.data_received
    if responds:
        here.transport.write = there.data_received
    watch = health.watch_incoming(here) if is_incoming else health.watch_outgoing("a", here)
    watching = asyncio.create_task(watch)
    await asyncio.sleep(0)
    for _ in range(round(60 / TICK_S)):
        health.tick()
    assert here.transport.is_aborted is not responds
    here.connection_lost(None)
    await watching


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("kind", ["unix", "tls"])
def test_a_worker_serves_each_kind_of_link_on_both_event_loops(run, kind, monkeypatch):
    monkeypatch.setattr(unix, "HAS_UNIX_LINKS", kind == "unix")
    for module in (peers, server):
        monkeypatch.setattr(module, "CONNECT_TIMEOUT_S", 60)

    async def echo(channel, request):
        channel.close(Kind.END, request)

    async def exchange():
        caller = Credentials()
        table = {"b": SimpleNamespace(address=caller.address("127.0.0.1", 1))}
        router = SimpleNamespace(executors=lambda: table)
        owner = PeerServer(Credentials(), router, PeerHealth(), echo)
        client, address = PeerClient(caller), await owner.listen("127.0.0.1", 0)
        link = await client.link(address, "b")
        assert await link.open("request").get() == (Kind.END, "request")
        await owner.close()
        await until(lambda: not link.is_open)
        await client.close()

    with ThreadPoolExecutor() as threads:  # leaves this thread's event loop to the other tests
        threads.submit(run, exchange()).result()


@pytest.mark.long
@on_both_sockets
async def test_large_bodies_streams_and_a_goodbye_cross_both_kinds_of_socket(
    workers: WebWorkers, is_unix, monkeypatch
):
    monkeypatch.setattr(unix, "HAS_UNIX_LINKS", is_unix)
    await workers.start("a", owning_key="x")
    await workers.start("b")
    body = bytes(range(250)) * 20_000
    digest = await workers.post_json("/k/x/digest", via="b", data=io.BytesIO(body))
    assert digest == hashlib.sha256(body).hexdigest()
    assert await (await workers.open_response("/k/x/bytes?count=20000", via="b")).read() == body
    link = workers["b"].link_to_owner("x")
    assert (link._send_batch.__self__.tls is None) is is_unix
    await workers.stop("a")
    assert not link.is_open
    assert await workers.who_serves("/k/x", via="b") == "b"


@pytest.mark.long
@pytest.mark.parametrize("body", [b"small", b"large" * 100_000], ids=["small", "large"])
async def test_a_request_sent_to_a_worker_that_is_not_the_owner_is_retried_at_the_owner(
    workers: WebWorkers, body, monkeypatch
):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    await workers.start("c")
    sender, non_owner = workers["b"], workers["c"]
    # Wait until b and c know of each other, and c knows the real owner.
    await until(lambda: non_owner.name in sender.router.executors())
    await until(lambda: sender.name in non_owner.router.executors())
    await until(lambda: non_owner.router.owner("x"))
    # Make b send its first attempt to c, as if its routing table were out of date.
    link = await sender.peers.link(sender.router.executors()[non_owner.name].address, sender.name)
    monkeypatch.setattr(sender, "link_to_owner", lambda _: link)
    digest = await workers.post_json("/k/x/digest", via="b", data=body)
    assert digest == hashlib.sha256(body).hexdigest()
    assert link._opened == 1  # only one request was sent to c
    assert workers.events == ["shard started", "digest called"]  # the handler ran once


@pytest.mark.long
async def test_a_request_for_a_known_owner_skips_the_retry_loop(workers: WebWorkers, monkeypatch):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    await workers.get_json("/k/x", via="b")  # opens the link
    await until(lambda: workers["b"].router.owner("x"))
    # `Switchboard.call` is the retry loop. Using it would now raise an error.
    monkeypatch.setattr(workers["b"].switchboard, "call", None)
    assert await workers.who_serves("/k/x", via="b") == "a"


@pytest.mark.long
@pytest.mark.parametrize(("is_unix", "is_first"), [(True, True), (False, True), (True, False)])
async def test_a_lost_link_gives_502_without_a_retry(
    workers: WebWorkers, is_unix, is_first, monkeypatch
):
    monkeypatch.setattr(unix, "HAS_UNIX_LINKS", is_unix)
    await workers.start("a", owning_key="x")
    await workers.start("b")
    if not is_first:  # later requests skip the retry loop
        await workers.get_json("/k/x", via="b")
        await until(lambda: workers["b"].link_to_owner("x"))
    slow = asyncio.create_task(workers.get("/k/x/slow", via="b"))
    await workers.wait_for_event("slow request began")
    # Close the link while it carries the request.
    (link_future,) = workers["b"].peers._links.values()
    link_future.result()._send_batch.__self__.abort()
    assert (await slow).status == 502
    assert await workers.who_serves("/k/x", via="b") == "a"
    assert workers.events == ["shard started", "slow request began"]

    async def is_counted():
        async with workers.http.get(f"{workers.endpoints[0]}/metrics") as response:
            return 'work_interrupted_total{namespace="jobs"} 1' in await response.text()

    await until(is_counted)
