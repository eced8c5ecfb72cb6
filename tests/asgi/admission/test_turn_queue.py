"""Requests that wait long for a turn on the event loop, through real workers.

The worker "a" gives no turn until a test lets it, as if its event loop were always full.
"""

import asyncio
import contextlib
import hashlib

import pytest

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


@each_entry
@pytest.mark.parametrize("body", ["none", "small", "chunked", "with slots"])
async def test_a_request_whose_client_has_left_never_runs(workers: WebWorkers, via, body):
    await start_both(workers, max_concurrent_requests=10 if body == "with slots" else None)
    with no_turns(workers["a"]) as queue:
        data = in_chunks(BODIES["small"]) if body == "chunked" else BODIES.get(body, b"")
        get = asyncio.create_task(workers.get("/k/x/bytes?count=1", via=via))
        requests = [get, post(workers, data, via)]
        await until(lambda: queue._late_count == 2)
        for request in requests:
            request.cancel()
        await asyncio.wait({asyncio.create_task(until(lambda: not queue._late_count))})
        assert not queue._late_count
    assert await workers.who_serves("/k/x", via=via) == "a"
    assert not {"digest called", "bytes called"} & set(workers.events)
    assert not workers["a"].counts.errors
    assert not queue._late_bytes


async def test_a_watched_request_whose_client_leaves_during_a_move_never_runs(workers: WebWorkers):
    may_stop = asyncio.Event()

    async def state(_shard):
        yield
        workers.events.append("stopping")
        await may_stop.wait()

    await start_both(workers, state=state)
    with no_turns(workers["a"]) as queue:
        request = post(workers, BODIES["small"], "a")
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
    assert "digest called" not in workers.events
    assert not workers["a"].counts.errors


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
