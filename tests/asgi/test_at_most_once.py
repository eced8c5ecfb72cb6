"""A request is retried only if the application never saw it, and no cut response looks complete.

`Pair` joins a forwarding worker's link to an owner's in memory, so a test can end either at any
moment. `forward` raises `Misdirected` to allow a retry.
"""

import asyncio
from types import SimpleNamespace

import pytest

from shard_coordinator.asgi.admission.client_watch import ClientWatch
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.record import RECORD, RequestRecord
from shard_coordinator.asgi.exchange import Exchange, ResponseInterrupted
from shard_coordinator.asgi.forwarding import ForwardedRequest, OwnerError, OwnerLostError, forward
from shard_coordinator.asgi.incoming import serve_forwarded
from shard_coordinator.asgi.link.server import PeerServer
from shard_coordinator.asgi.serving.open_requests import OpenRequests
from shard_coordinator.errors import Misdirected
from shard_coordinator.link.channels import WINDOW_BYTES, Kind, Link
from shard_coordinator.link.control import Control
from shard_coordinator.link.health import PeerHealth
from shard_coordinator.link.identity import Credentials
from tests.asgi.sticky_sessions import begin_session_on, start_sticky_worker
from tests.asgi.workers import WebWorkers
from tests.waiting import until

POST = {"type": "http", "method": "POST", "path": "/", "headers": []}
START = {"type": "http.response.start", "status": 200, "headers": []}
EVENTS = START | {"headers": [(b"content-type", b"text/event-stream")]}
PART = {"type": "http.response.body", "body": b"a", "more_body": True}
LAST = {"type": "http.response.body", "body": b"b"}

each_kind = pytest.mark.parametrize("key", ["x", Control.NEW_SESSION, Control.EXISTING_SESSION])


class Pair:
    """The owner's application sends `messages`, and then raises `error`, returns or waits."""

    def __init__(self, *messages, error=None, admits=True, returns=False):
        self.messages, self.error, self.admits, self.returns = messages, error, admits, returns
        self.runs, self.received, self.tasks = 0, [], []
        self.owner = Link(lambda batch: self.caller.receive(batch), self._open)  # noqa: PLW0108
        self.caller = Link(self.owner.receive)

    async def _app(self, _scope, _receive, send):
        for message in self.messages:
            await send(message)
        self.runs += 1
        if self.error is not None:
            raise self.error
        if not self.returns:
            await asyncio.Event().wait()

    def _open(self, channel, request):
        worker = SimpleNamespace(
            name="owner",
            app=self._app,
            lifespan={},
            executor=SimpleNamespace(owned=lambda key: key),
            shards=SimpleNamespace(
                slots=None,
                admit=lambda *_: asyncio.sleep(0, self.admits),
                wait_for_turn=lambda *_: asyncio.sleep(0),
                serve=lambda _shard, app, *call: app(*call),
            ),
            sessions=SimpleNamespace(
                admit=lambda _: self.admits, requests=OpenRequests(self._app, RequestCounts())
            ),
        )
        self.tasks.append(asyncio.create_task(serve_forwarded(worker, channel, request)))

    def send(self, key="x"):
        async def record(message):
            self.received.append(message)

        client = ClientWatch(POST, asyncio.Event().wait)
        return asyncio.create_task(forward(self.caller, key, POST, client, record, first=None))

    def cancel_handlers(self):
        for task in self.tasks:
            task.cancel()

    def say_goodbye(self):
        self.owner.say_goodbye()

    def lose_connection(self):
        self.caller.end()


@each_kind
@pytest.mark.parametrize("end", [Pair.cancel_handlers, Pair.say_goodbye, Pair.lose_connection])
@pytest.mark.parametrize("messages", [[], [EVENTS, PART]], ids=["no response", "streaming"])
async def test_a_request_that_began_is_neither_retried_nor_completed(key, end, messages):
    pair = Pair(*messages)
    request = pair.send(key)
    await until(lambda: pair.runs and pair.received == messages)
    end(pair)
    with pytest.raises(OwnerLostError) as raised:
        await request
    assert raised.value.has_response is bool(messages)
    assert pair.received == messages
    pair.cancel_handlers()


@each_kind
@pytest.mark.parametrize("messages", [[], [START, PART]], ids=["no response", "a part"])
async def test_a_request_whose_handler_returned_early_is_not_retried(key, messages):
    pair = Pair(*messages, returns=True)
    await pair.send(key)
    assert pair.received == messages


async def test_a_chunk_that_is_split_does_not_end_its_response():
    pair = Pair(START, PART | {"body": bytes(3 * WINDOW_BYTES)}, LAST, returns=True)
    await pair.send()
    assert [one.get("more_body", False) for one in pair.received[1:]] == [True, True, True, False]


async def test_an_upload_whose_link_is_lost_does_not_look_complete():
    link = Link(lambda _: None)
    request = ForwardedRequest(link.open("request"), ("x", dict(POST), None), {})
    link.end()
    assert (await request.receive())["type"] == "http.disconnect"


async def test_a_closing_worker_does_not_run_the_requests_that_it_rejects():
    server = PeerServer(Credentials(), None, PeerHealth(), lambda *_: pytest.fail("it ran"))
    await server.close()
    channel = Link(lambda _: None).open("request")
    server._open(channel, "request")
    assert channel.last[0] is Kind.REJECT


@each_kind
async def test_no_exception_of_the_application_allows_a_retry(key):
    with pytest.raises(OwnerError):
        await Pair(error=Misdirected("of the application")).send(key)


@each_kind
async def test_a_request_that_is_not_admitted_does_not_run_and_may_be_retried(key):
    pair = Pair(error=RuntimeError(), admits=False)
    with pytest.raises(Misdirected):
        await pair.send(key)
    assert pair.runs == 0


async def test_a_request_that_crosses_a_goodbye_does_not_run_and_may_be_retried():
    pair = Pair()
    pair.caller = Link((in_transit := []).append)
    request = pair.send()
    await until(lambda: in_transit)
    pair.say_goodbye()
    pair.owner.receive(*in_transit)
    with pytest.raises(Misdirected):
        await request
    assert pair.tasks == []


async def exchange_after(*messages, **scope):
    """Return an exchange whose task is not the test's, and the queue of what its client gets."""

    async def handle():
        return Exchange(POST | scope, client.put)

    client = asyncio.Queue()
    exchange = await asyncio.create_task(handle())
    for message in messages:
        await exchange.send(message)
    return exchange, client


async def test_a_handler_that_outlives_its_shard_cannot_acknowledge_anything():
    exchange, client = await exchange_after()
    exchange.abandon()
    with pytest.raises(ConnectionResetError):
        await exchange.send(START)
    assert client.empty()


async def test_an_interrupted_stream_cannot_be_completed():
    exchange, client = await exchange_after(EVENTS, PART)
    exchange.interrupt()
    with pytest.raises(ConnectionResetError):
        await exchange.send(LAST)
    assert exchange.is_ending
    with pytest.raises(ResponseInterrupted):
        await exchange.finish(None, RequestCounts())
    assert client.qsize() == 2


@pytest.mark.parametrize(
    ("scope", "messages", "is_work", "is_work_late_in_an_exit"),
    [
        ({}, [], True, True),
        ({}, [EVENTS, PART], True, True),
        ({"method": "GET"}, [], True, False),
        ({"method": "GET"}, [START, PART], True, False),
        ({"method": "GET"}, [START | {"headers": [(b"content-length", b"2")]}, PART], True, True),
        ({"method": "GET"}, [START, LAST], True, True),  # a background task
        ({"method": "GET"}, [EVENTS, PART], False, False),
        ({RECORD: RequestRecord(is_declared_poll=True)}, [], False, False),
        ({RECORD: RequestRecord(is_declared_poll=True)}, [START, LAST], True, True),
    ],
)
async def test_a_stop_waits_for_what_a_client_would_not_repeat(
    scope, messages, is_work, is_work_late_in_an_exit
):
    exchange, _ = await exchange_after(*messages, **scope)
    assert exchange.is_work is is_work
    exchange.stop_waiting_if_endless()
    assert exchange.is_work is is_work_late_in_an_exit


@pytest.mark.long
async def test_a_sessions_forwarded_request_runs_only_in_its_worker(workers: WebWorkers):
    await start_sticky_worker(workers, "a")
    session = await begin_session_on(workers, "a")
    await start_sticky_worker(workers, "b")
    await workers.get("/k/x/bytes?count=1", via="b", headers=session.headers)
    await workers.stop("b")  # waits for its handlers
    assert workers.events.count("bytes called") == 1


@pytest.mark.long
async def test_a_request_that_waited_for_its_key_is_checked_again_before_it_runs(
    workers: WebWorkers, monkeypatch
):
    """`admit` can wait, and a stop can begin meanwhile."""

    async def refuse_a_few_times(*_arguments):
        workers.events.append("refused" if workers.events.count("refused") < 3 else "admitted")
        return workers.events[-1] == "admitted"

    await workers.start("a", owning_key="x")
    monkeypatch.setattr(workers["a"].shards, "admit", refuse_a_few_times)
    await workers.post_json("/k/x/digest", via="a", data=b"small")
    assert workers.events[1:] == ["refused"] * 3 + ["admitted", "digest called"]
