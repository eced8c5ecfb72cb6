"""When the middleware ends a declared long poll, its handler ends too, and no item is lost.

The worker "a" owns the key "x", and "b" forwards to it.
"""

import asyncio
import contextlib
import types

import aiohttp
import pytest
from fastapi import BackgroundTasks, FastAPI, Request
from fastapi.responses import StreamingResponse

from shard_coordinator.asgi import ShardMiddleware, Sticky
from shard_coordinator.link.channels import Channel
from tests.asgi.workers import WebWorkers
from tests.clock import idle_time
from tests.docs.matching.hosts import manuals_service
from tests.waiting import until

ENDINGS = ["move", "owner exits", "forwarder exits"]


class Polls:
    """Two workers whose route `poll` runs the test's handler."""

    def __init__(self, workers: WebWorkers):
        self.workers, self.queue, self.waiting = workers, asyncio.Queue(), 0

    async def take(self):
        self.waiting += 1
        try:
            return await self.queue.get()
        finally:
            self.waiting -= 1

    async def start(self, handler=None, *, layers=0, **options):
        async def pass_on(request, call_next):
            return await call_next(request)

        async def add(request: Request):
            self.workers.events.append("adding")
            await request.state.shard.wanted_elsewhere()
            self.queue.put_nowait("item")

        options = {"key": "/k/{key}", "long_polls": lambda it: "poll" in it.path} | options
        for name in "ab":
            app = FastAPI()
            app.get("/k/x/add")(add)
            app.get("/k/x/plain")(self.take)
            polling = FastAPI()
            polling.get("/poll")(handler or self.take)
            for _ in range(layers):
                polling.middleware("http")(pass_on)
            app.mount("/k/x", polling)
            app.add_middleware(ShardMiddleware, **self.workers.join_options(name), **options)
            await self.workers.serve(name, app)
            await self.workers.get("/k/x/missing", via=name)

    async def open(self, route="poll", via="b", **options):
        """Return the task of a request, once its handler waits."""
        before = self.waiting
        request = asyncio.create_task(self.workers.get(f"/k/x/{route}", via=via, **options))
        await until(lambda: self.waiting > before)
        return request

    async def end(self, how):
        if how == "move":
            await self.workers.begin_handoff("x", to="b")
            await until(lambda: self.workers["b"].executor.owned("x"))
        elif how == "link breaks":  # the owner sees the same if the forwarder crashes
            await self.workers["b"].peers.close()
        else:
            await self.workers.stop("a" if how == "owner exits" else "b")


@pytest.fixture
def polls(workers):
    polls = Polls(workers)
    yield polls
    for _ in range(polls.waiting):  # after a failure, they would delay the exits
        polls.queue.put_nowait("left over")


async def assert_delivered(request, item="item"):
    response = await request
    assert response.status == 200
    assert await response.json() == item


@pytest.mark.long
@pytest.mark.parametrize("how", [*ENDINGS, "link breaks"])
@pytest.mark.parametrize("shape", ["plain", "behind middleware", "in its own task"])
async def test_the_handler_ends_with_its_poll(polls, how, shape, caplog):
    async def wait_for_disconnect(request):
        while (await request.receive())["type"] != "http.disconnect":
            pass

    async def in_its_own_task(request: Request):  # as Django runs a view
        tasks = [asyncio.create_task(it) for it in (polls.take(), wait_for_disconnect(request))]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()

    handler = in_its_own_task if shape == "in its own task" else None
    await polls.start(handler, layers=shape == "behind middleware", leave_timeout_s=10)
    poll = await polls.open()
    await polls.end(how)
    assert (await poll).status == (502 if how == "link breaks" else 503)
    with contextlib.suppress(TimeoutError):
        await until(lambda: not polls.waiting)
    assert polls.waiting == 0
    assert not polls.workers["a"].counts.errors
    assert "forwarded_polls_abandoned" not in caplog.text
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.long
@pytest.mark.parametrize("via", "ab")
@pytest.mark.parametrize("layers", [0, 1])
@pytest.mark.parametrize("body", [None, {"consumer": "c1"}])
async def test_the_manuals_poll_takes_nothing_after_a_hang_up(polls, via, layers, body):
    async def state(_shard):
        yield types.SimpleNamespace(get=polls.take, put_nowait=polls.queue.put_nowait)

    await polls.start(manuals_service()["poll"], layers=layers, state=state)
    (await polls.open(via=via, json=body)).cancel()
    await until(lambda: not polls.waiting)
    poll = await polls.open(via=via, json=body)
    polls.queue.put_nowait("item")
    await assert_delivered(poll)


async def test_a_poll_that_the_last_request_wakes_delivers_its_item(polls):
    await polls.start(layers=3)
    poll = await polls.open()
    adding = asyncio.create_task(polls.workers.get("/k/x/add", via="a"))
    await polls.workers.wait_for_event("adding")
    await polls.end("move")
    assert (await adding).status == 200
    await assert_delivered(poll)


@pytest.mark.long
@pytest.mark.parametrize("how", ENDINGS)
async def test_a_response_that_crosses_the_end_is_delivered(polls, how):
    async def respond_when_cancelled():
        with contextlib.suppress(asyncio.CancelledError):
            await polls.take()
        return "item"

    await polls.start(respond_when_cancelled)
    poll = await polls.open()
    await polls.end(how)
    await assert_delivered(poll)
    assert not polls.workers["a"].counts.errors


@pytest.mark.long
@pytest.mark.parametrize("how", ENDINGS)
@pytest.mark.parametrize("step", ["body", "block"])
async def test_a_poll_that_is_handing_out_its_item_is_awaited(polls, how, step):
    async def body():
        yield '"'
        yield await polls.take() + '"'

    async def hand_out(request: Request):
        if step == "body":
            return StreamingResponse(body(), 200, {"content-length": "6"}, "application/json")
        with request.state.shard.in_use():
            return await polls.take()

    await polls.start(hand_out, layers=1)
    poll = await polls.open()
    ending = asyncio.create_task(polls.end(how))
    await asyncio.wait({poll}, timeout=3)  # longer than the wait for a quiet moment
    polls.queue.put_nowait("item")
    await assert_delivered(poll)
    await ending


@pytest.mark.long
@pytest.mark.parametrize("is_endless", [False, True])
async def test_a_body_without_a_length_gets_a_moment(polls, is_endless):
    async def body(shard):
        await shard.wanted_elsewhere()
        yield '"it'
        await (polls.take() if is_endless else asyncio.sleep(0.3))
        yield 'em"'

    async def stream(request: Request):
        return StreamingResponse(body(request.state.shard), media_type="application/json")

    await polls.start(stream)
    async with polls.workers.open_response("/k/x/poll", via="b") as response:
        await polls.workers.get("/k/x/missing", via="a")  # a request just before the stop
        with idle_time():
            await polls.end("move")
        if is_endless:
            with pytest.raises(aiohttp.ClientPayloadError):
                await response.read()
        else:
            assert await response.json() == "item"
    assert polls.waiting == 0


@pytest.mark.long
async def test_a_broken_link_cancels_neither_other_requests_nor_the_work_of_polls(polls):
    async def handler(request: Request, background: BackgroundTasks, work: str = ""):
        if work == "background":
            return background.add_task(polls.take)
        with request.state.shard.in_use() if work == "block" else contextlib.nullcontext():
            return await polls.take()

    await polls.start(handler)
    routes = ["plain", "poll?work=background", "poll?work=block", "poll"]
    requests = [await polls.open(route) for route in routes]
    await polls.end("link breaks")
    await asyncio.gather(*requests)
    await until(lambda: polls.waiting < 4)
    await asyncio.sleep(0.5)
    assert polls.waiting == 3


@pytest.mark.long
async def test_a_forwarders_exit_ends_only_its_own_polls_also_on_a_busy_key(polls):
    await polls.start()
    work, local = await polls.open("plain", via="a"), await polls.open(via="a")
    forwarded = await polls.open()
    await polls.end("forwarder exits")
    assert (await forwarded).status == 503
    for request in (work, local):
        polls.queue.put_nowait("item")
        await assert_delivered(request)


@pytest.mark.long
async def test_a_poll_whose_forwarder_is_gone_does_not_begin(polls, monkeypatch):
    async def admit_later(*_arguments):
        return await polls.take()

    await polls.start()
    monkeypatch.setattr(polls.workers["a"].shards, "admit", admit_later)
    poll = await polls.open()
    await polls.end("link breaks")
    await poll
    polls.queue.put_nowait("admitted")
    polls.queue.put_nowait("item")
    await asyncio.sleep(0.2)
    assert polls.queue.qsize() == 1


@pytest.mark.long
async def test_an_exit_has_a_limit_for_an_owner_that_ends_no_poll(polls, monkeypatch, caplog):
    monkeypatch.setattr(Channel, "end_named_poll", lambda *_: None)
    await polls.start(leave_timeout_s=2)
    poll = await polls.open()
    await polls.end("forwarder exits")
    assert (await poll).status == 503
    assert caplog.text.count("forwarded_polls_abandoned count=1") == 1


@pytest.mark.long
async def test_an_exit_saves_its_shards_while_it_waits_for_an_older_owner(polls, monkeypatch):
    async def state(shard):
        yield
        saved.append(shard.key)

    saved, workers = [], polls.workers
    monkeypatch.setattr(Channel, "end_named_poll", lambda *_: None)
    await polls.start(state=state, leave_timeout_s=600)
    await workers.get("/k/y/missing", via="b")
    if not workers["b"].executor.owned("y"):
        await workers.begin_handoff("y", to="b")
        await until(lambda: workers["b"].executor.owned("y"))
    saved.clear()
    poll = await polls.open()
    exiting = asyncio.create_task(polls.end("forwarder exits"))
    await until(lambda: saved == ["y"])
    polls.queue.put_nowait("item")
    await assert_delivered(poll)
    await exiting


@pytest.mark.long
async def test_an_exit_ends_the_polls_of_sessions_on_both_workers(polls, caplog):
    await polls.start(key=Sticky(header="x-session"), leave_timeout_s=10)
    requests = []
    while not all(len(polls.workers[name].sessions.requests) for name in "ab"):
        requests.append(await polls.open(headers={"x-session": str(len(requests))}))
    await polls.end("forwarder exits")
    assert {response.status for response in await asyncio.gather(*requests)} == {503}
    assert polls.waiting == 0
    assert "forwarded_polls_abandoned" not in caplog.text
