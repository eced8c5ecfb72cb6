"""Requests that wait long for a turn on the event loop, through real workers.

The worker "a" gives no turn until a test lets it, as if its event loop were always full.
"""

import asyncio
import contextlib
import hashlib

import pytest
from starlette.requests import Request
from yarl import URL

from shard_coordinator.asgi import Sticky
from shard_coordinator.asgi.admission import turn_queue
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import PATIENCE_S, until

each_entry = pytest.mark.parametrize("via", ["a", "b"], ids=["local", "forwarded"])
BODIES = {"none": b"", "small": b"x" * 60_000, "large": b"x" * 1_000_000}


@pytest.fixture(autouse=True)
def late_at_once(monkeypatch):
    monkeypatch.setattr(turn_queue, "_LATE_S", 0.0)


@contextlib.contextmanager
def no_turns(worker):
    turns = worker.shards.turns
    turns._is_queueing, turns._wake = True, lambda: None
    try:
        yield worker.shards.turn_queue
    finally:
        del turns._wake
        turns._step()


async def start_both(workers, **options):
    """Let "a" own the keys "x" and "y"."""
    await workers.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    await workers.start("a", owning_key="x", **options)
    await workers.who_serves("/k/y", via="a")
    await workers.start("b", **options)


def post(workers, body, via, key="x"):
    async def call():
        async with workers.http.post(workers.url(f"/k/{key}/digest", via=via), data=body) as reply:
            return await reply.json() if reply.status == 200 else reply.status

    return asyncio.create_task(call())


async def in_chunks(body):
    for offset in range(0, len(body), 10_000):
        yield body[offset : offset + 10_000]


async def assert_soon(is_met):
    with contextlib.suppress(TimeoutError):
        await until(is_met)
    assert is_met()


def is_digest(request):
    return request.path.endswith("/digest")


async def abandon(workers, requests, via):
    """Disconnect the clients, and wait until the server has noticed."""
    connections = workers._servers[via].server.server_state.connections
    count = len(connections) - len(requests)
    for request in requests:
        request.cancel()
    await until(lambda: len(connections) <= count)


async def abandon_post(workers, body, via):
    """Send a POST that waits for a turn in "a", and leave. Return the digest of its body."""
    framing, content = {
        "no length": (b"\r\n", b""),
        "empty": (b"Content-Length: 0\r\n\r\n", b""),
        "chunked": (b"Transfer-Encoding: chunked\r\n\r\n4\r\npaid\r\n0\r\n\r\n", b"paid"),
    }.get(body, (b"Content-Length: 4\r\n\r\npaid", b"paid"))
    url = URL(workers.url("/", via=via))
    reader, writer = await asyncio.open_connection(url.host, url.port)
    writer.write(b"POST /k/x/digest HTTP/1.1\r\nHost: a\r\n" + framing)
    writer.write_eof()
    assert await reader.read() == b""  # the server has seen the disconnect
    writer.close()
    await until(lambda: workers["a"].shards.turn_queue._late_count)
    return content


@pytest.fixture
def bodies_read(monkeypatch):
    read, body = [], Request.body

    async def record(request):
        read.append(await body(request))
        return read[-1]

    monkeypatch.setattr(Request, "body", record)
    return read


@pytest.mark.heavy
@each_entry
@pytest.mark.parametrize("kind", ["GET", "with slots", "poll by POST"])
async def test_a_read_whose_client_has_left_never_runs(workers: WebWorkers, via, kind):
    slots = 10 if kind == "with slots" else None
    await start_both(workers, max_concurrent_requests=slots, long_polls=is_digest)
    with no_turns(workers["a"]) as queue:
        if kind == "poll by POST":
            request = post(workers, b"next", via)
        else:
            request = asyncio.create_task(workers.get("/k/x/bytes?count=1", via=via))
        await until(lambda: queue._late_count)
        request.cancel()
        await assert_soon(lambda: not queue._late_count)
    assert await workers.who_serves("/k/x", via=via) == "a"
    assert not {"digest called", "bytes called"} & set(workers.events)
    assert not workers["a"].counts.errors
    assert not queue._late_bytes


@pytest.mark.heavy
@each_entry
@pytest.mark.parametrize("body", ["no length", "empty", "empty, and key moves"])
async def test_a_write_without_a_body_runs_and_sees_that_its_client_has_left(
    workers: WebWorkers, monkeypatch, via, body
):
    seen = []

    async def check(request):
        seen.append(await request.is_disconnected())
        return b""

    monkeypatch.setattr(Request, "body", check)
    await start_both(workers)
    with no_turns(workers["a"]) as queue:
        await abandon_post(workers, body.partition(",")[0], via)
        ((request,),) = queue._late.values()
        await until(lambda: request.watch is None or request.watch.done())
        if "key moves" in body:
            await workers.begin_handoff("x", to="b")
            await until(lambda: workers["b"].executor.owned("x"))
    await assert_soon(lambda: seen)
    assert seen == [True]
    assert not workers["a"].counts.errors


@pytest.mark.heavy
@each_entry
@pytest.mark.parametrize("body", ["small", "chunked", "with slots", "key moves"])
async def test_a_write_whose_client_has_left_runs_with_its_body(
    workers: WebWorkers, bodies_read, via, body
):
    await start_both(workers, max_concurrent_requests=10 if body == "with slots" else None)
    with no_turns(workers["a"]):
        content = await abandon_post(workers, body, via)
        if body == "key moves":
            await workers.begin_handoff("x", to="b")
            await until(lambda: workers["b"].executor.owned("x"))
    await assert_soon(lambda: bodies_read)
    assert bodies_read == [content]
    assert not workers["a"].counts.errors


@pytest.mark.heavy
@each_entry
@pytest.mark.parametrize("is_chunked", [False, True])
async def test_abandoned_writes_are_dropped_only_while_the_queue_is_crowded(
    workers: WebWorkers, monkeypatch, caplog, via, is_chunked
):
    monkeypatch.setattr(turn_queue, "_CROWDED_BYTES", 150_000)
    await start_both(workers)
    posts, body = [], BODIES["small"]

    async def once_late():
        yield body[:1]
        await until(lambda: queue._late_count == len(posts))
        yield body[1:]

    with no_turns(workers["a"]) as queue:
        for _ in range(5):
            posts.append(post(workers, once_late() if is_chunked else body, via))
            await until(lambda: queue._late_bytes + queue._unseen_bytes > len(posts) * len(body))
        await abandon(workers, posts, via)
        await assert_soon(lambda: queue._late_count == 2)
    await assert_soon(lambda: workers.events.count("digest called") == 2)
    assert workers["a"].counts.errors == {"overloaded": 3}
    assert caplog.text.count("abandoned_write_dropped") == 1
    assert not queue._late_bytes + queue._unseen_bytes


async def test_a_write_runs_if_its_client_leaves_after_the_crowding(
    workers: WebWorkers, monkeypatch
):
    monkeypatch.setattr(turn_queue, "_CROWDED_BYTES", 0)
    await start_both(workers)
    with no_turns(workers["a"]) as queue:
        request = post(workers, b"paid", "a")
        await until(lambda: queue._late_count)
        monkeypatch.setattr(turn_queue, "_CROWDED_BYTES", 1_000_000)
        await abandon(workers, [request], "a")
        await workers.begin_handoff("x", to="b")
        await until(lambda: workers["b"].executor.owned("x"))
    await workers.wait_for_event("digest called")


@pytest.mark.heavy
async def test_a_watched_read_whose_client_leaves_during_a_move_never_runs(workers: WebWorkers):
    may_stop = asyncio.Event()

    async def state(_shard):
        yield
        workers.events.append("stopping")
        await may_stop.wait()

    await start_both(workers, state=state)
    with no_turns(workers["a"]) as queue:
        request = asyncio.create_task(workers.get("/k/x/bytes?count=1", via="a"))
        await until(lambda: queue._late_count)
        await workers.begin_handoff("x", to="b")
        await workers.wait_for_event("stopping")
    await until(lambda: not queue._late_count)
    request.cancel()
    server = workers._servers["a"].server.server_state
    try:
        await until(lambda: not server.tasks)
    finally:
        may_stop.set()
    assert await workers.who_serves("/k/x", via="a") == "b"
    assert "bytes called" not in workers.events
    assert not workers["a"].counts.errors


@pytest.mark.heavy
@each_entry
@pytest.mark.parametrize("event", ["turn comes", "key moves"])
async def test_watched_requests_arrive_whole(workers: WebWorkers, via, event):
    await start_both(workers)
    bodies = [*BODIES.values(), in_chunks(BODIES["small"]), in_chunks(BODIES["large"])]
    with no_turns(workers["a"]) as queue:
        posts = [post(workers, body, via) for body in bodies]
        await until(lambda: queue._late_count == len(bodies))
        if event == "key moves":
            await workers.begin_handoff("x", to="b")
            await until(lambda: workers["b"].executor.owned("x"))
    _, unanswered = await asyncio.wait(posts, timeout=PATIENCE_S)
    assert not unanswered
    digests = [hashlib.sha256(body).hexdigest() for body in BODIES.values()]
    assert await asyncio.gather(*posts) == digests + digests[1:]
    assert workers.events.count("digest called") == len(bodies)


@pytest.mark.heavy
@each_entry
@pytest.mark.parametrize(("bound", "value"), [("REQUESTS_MAX", 5), ("BYTES_MAX", 330_000)])
async def test_beyond_a_bound_the_key_with_the_most_requests_gets_503(
    workers: WebWorkers, monkeypatch, via, bound, value
):
    monkeypatch.setattr(turn_queue, bound, value)
    await start_both(workers)
    posts, errors = [], workers["a"].counts.errors
    with no_turns(workers["a"]) as queue:
        for key in "xxxxxxyy":
            posts.append(post(workers, BODIES["small"], via, key))
            await until(lambda: queue._late_count + errors["overloaded"] == len(posts))
    is_refused = [result == 503 for result in await asyncio.gather(*posts)]
    assert is_refused == [False] * 3 + [True] * 3 + [False] * 2
    assert workers.events.count("digest called") == 5


@pytest.mark.heavy
@pytest.mark.parametrize(("via", "size", "served"), [("a", 2, 8), ("b", 2, 8), ("a", 60_000, 5)])
async def test_a_chunked_body_counts_with_its_real_size(
    workers: WebWorkers, monkeypatch, via, size, served
):
    monkeypatch.setattr(turn_queue, "BYTES_MAX", 330_000)
    await start_both(workers)
    with no_turns(workers["a"]) as queue:
        posts = [post(workers, in_chunks(bytes(size)), via) for _ in range(8)]
        errors = workers["a"].counts.errors
        await until(lambda: queue._late_count + errors["overloaded"] == len(posts))
        await until(lambda: queue._late_count <= served)
    assert (await asyncio.gather(*posts)).count(503) == len(posts) - served
    assert not queue._late_bytes


async def test_the_requests_of_sessions_are_bounded_too(workers: WebWorkers, monkeypatch):
    monkeypatch.setattr(turn_queue, "REQUESTS_MAX", 2)
    await workers.start("a", key=Sticky(header="session"), state=None)
    with no_turns(workers["a"]):
        calls = [
            workers.get("/k/x/bytes?count=1", via="a", headers={"session": "s"}) for _ in "abc"
        ]
        requests = list(map(asyncio.create_task, calls))
        await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
    assert sorted(reply.status for reply in await asyncio.gather(*requests)) == [200, 200, 503]
    assert workers.events.count("bytes called") == 2
