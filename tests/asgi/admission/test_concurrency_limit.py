"""`max_concurrent_requests` and turns, through real workers.

Most tests give the worker "a" one slot, which a request for `slow` holds until the test ends it.
"""

import asyncio
import contextlib
import hashlib
import time

import pytest
from fastapi import FastAPI, Request, WebSocket

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware, Sticky, rejection
from tests.asgi.service import burn_cpu
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.cluster import NAMESPACE
from tests.waiting import PATIENCE_S, until

each_entry = pytest.mark.parametrize("via", ["a", "b"], ids=["local", "forwarded"])
BODIES = {"none": b"", "small": b"x" * 60_000, "large": b"x" * 1_000_000}


@contextlib.asynccontextmanager
async def full_worker(workers, *, b_slots=1, **options):
    """Let "a" own the keys "x" and "y", and keep its only slot for a request of "y"."""
    await workers.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    await workers.start("a", owning_key="x", max_concurrent_requests=1, **options)
    await workers.who_serves("/k/y", via="a")
    await workers.start("b", max_concurrent_requests=b_slots, **options)
    slow = asyncio.create_task(workers.get_json("/k/y/slow", via="a"))
    await workers.wait_for_event("slow request began")
    yield workers["a"].shards.slots
    workers.slow_requests_may_end.set()
    assert await slow == "a"


def post_digest(workers, body, via):
    return asyncio.create_task(workers.post_json("/k/x/digest", via=via, data=body))


async def wait_for_capacities(workers, **expected):
    async def are_as_expected():
        listed = await workers.operator.executors(NAMESPACE)
        capacities = {one.executor: one.capacity for one in listed}
        return capacities == {executor_name(name): value for name, value in expected.items()}

    await until(are_as_expected)


@pytest.mark.heavy
@each_entry
@pytest.mark.parametrize("event", ["slot is free", "key moves"])
async def test_waiting_requests_arrive_whole(workers: WebWorkers, via, event):
    async with full_worker(workers) as slots:
        posts = [post_digest(workers, body, via) for body in BODIES.values()]
        get = asyncio.create_task(workers.who_serves("/k/x", via=via))
        await until(lambda: slots.waiting == 4)
        assert "digest called" not in workers.events
        if event == "key moves":
            await workers.begin_handoff("x", to="b")
            assert await get == "b"
            await asyncio.gather(*posts)
    digests = [hashlib.sha256(body).hexdigest() for body in BODIES.values()]
    assert await asyncio.gather(*posts) == digests
    assert await get == ("b" if event == "key moves" else "a")
    assert workers.events.count("digest called") == 3


async def test_a_forwarder_without_the_option_can_retry_a_waiting_request(workers: WebWorkers):
    async with full_worker(workers, b_slots=None) as slots:
        posts = [post_digest(workers, body, "b") for body in BODIES.values()]
        await until(lambda: slots.waiting + sum(post.done() for post in posts) == 3)
        await workers.begin_handoff("x", to="b")
        _, unanswered = await asyncio.wait(posts, timeout=PATIENCE_S)
        assert not unanswered
        digests = [hashlib.sha256(body).hexdigest() for body in BODIES.values()]
        assert await asyncio.gather(*posts) == digests


@pytest.mark.heavy
@each_entry
@pytest.mark.parametrize("body", ["none", "small"])
async def test_a_request_whose_client_has_left_never_runs(workers: WebWorkers, via, body):
    async with full_worker(workers) as slots:
        post = post_digest(workers, BODIES[body], via)
        get = asyncio.create_task(workers.get("/k/x/bytes?count=1", via=via))
        await until(lambda: slots.waiting == 2)
        post.cancel()
        get.cancel()
        await until(lambda: not slots.waiting)
    assert await workers.who_serves("/k/x", via=via) == "a"
    assert not {"digest called", "bytes called"} & set(workers.events)


@pytest.mark.heavy
@each_entry
async def test_a_request_gets_the_usual_503_after_timeout_s(workers: WebWorkers, via):
    async with full_worker(workers) as slots:
        slots._timeout_s = 0.2  # as an option, it would also limit the start of the keys
        response = await workers.get("/k/x", via=via)
        assert (response.status, response.headers["retry-after"]) == (503, "1")
        assert await response.text() == "The shard is unavailable.\n"


@pytest.mark.heavy
async def test_sockets_long_polls_and_requests_without_a_key_need_no_slot(workers: WebWorkers):
    async with full_worker(workers, long_polls=lambda request: "poll" in request.query_params):
        for via in "ab":
            assert await workers.get_json("/plain", via=via) == via
            assert await workers.who_serves("/k/x?poll=1", via=via) == "a"
            async with workers.open_websocket("/k/x/ws", via=via) as socket:
                await socket.send_str("hello")
                assert await socket.receive_bytes() == b"a:hello"


@pytest.mark.long
@pytest.mark.parametrize("event", ["drain", "exit", "exit of both"])
async def test_an_exit_or_a_drain_loses_no_waiting_request(workers: WebWorkers, event):
    async with full_worker(workers) as slots:
        await until(lambda: workers["a"].peers.open_link(workers["b"]._address))
        requests = [asyncio.create_task(workers.who_serves("/k/x", via=via)) for via in "ab" * 5]
        await until(lambda: slots.waiting == 10)
        names = {"drain": "", "exit": "a", "exit of both": "ab"}[event]
        exits = [asyncio.create_task(workers[name].stop()) for name in reversed(names)]
        if event == "drain":
            await workers.operator.drain_executor(NAMESPACE, executor_name("a"), reason="test")
        if event == "exit of both":
            await exits[0]
            await asyncio.sleep(1.5)  # by now, "a" would have handed its queue to a successor
        else:
            await asyncio.gather(*requests)
    assert set(await asyncio.gather(*requests)) == {"a" if event == "exit of both" else "b"}
    await asyncio.gather(*exits)


@pytest.mark.long
async def test_slots_are_the_capacity_only_while_all_workers_have_them(workers: WebWorkers):
    await workers.start("a", max_concurrent_requests=64)
    await workers.start("b", max_concurrent_requests=8, capacity=2)
    await wait_for_capacities(workers, a=64, b=8)
    await workers.start("c", capacity=1)
    await wait_for_capacities(workers, a=1, b=2, c=1)
    await workers.stop("c")
    await wait_for_capacities(workers, a=64, b=8)


@pytest.mark.long
async def test_the_leader_sees_the_slots_in_use_and_the_queue(workers: WebWorkers):
    async with full_worker(workers) as slots:
        requests = [asyncio.create_task(workers.who_serves("/k/x", via="a")) for _ in range(3)]
        await until(lambda: slots.waiting == 3)
        labels = f'{{executor="{executor_name("a")}",namespace="{NAMESPACE}"}}'

        async def shows_them():
            async with workers.http.get(f"{workers.endpoints[0]}/metrics") as response:
                lines = (await response.text()).splitlines()
            values = dict(line.rsplit(" ", 1) for line in lines if labels in line)
            running, waiting = (
                float(values.get(f"shard_coordinator_worker_{kind}_requests{labels}", 0))
                for kind in ("running", "waiting")
            )
            return running > 0.9 and waiting == 3

        await until(shows_them)
    await asyncio.gather(*requests)


def counting_app(running, may_end):
    app = FastAPI()

    @app.get("/k/{key}")
    async def count(key: str, request: Request):
        running.append(key)
        await may_end.wait()
        if (state := getattr(request.state, "shard_state", None)) is None:
            return key
        state["count"] += 1
        return state["count"]

    return app


async def test_stored_values_count_every_waiting_request(workers: WebWorkers, tmp_path):
    running, may_end = [], asyncio.Event()
    app = counting_app(running, may_end)
    state = SqlStore(f"sqlite:///{tmp_path}/counts.db", default={"count": 0})
    options = {"key": "/k/{key}", "state": state, "max_concurrent_requests": 2}
    app.add_middleware(ShardMiddleware, **workers.join_options("a"), **options)
    await workers.serve("a", app)
    counts = [asyncio.create_task(workers.get_json(f"/k/{key}", via="a")) for key in "xyz" * 4]
    await until(lambda: workers["a"].shards.slots.waiting == 10 and len(running) == 2)
    may_end.set()
    assert sorted(await asyncio.gather(*counts)) == sorted([1, 2, 3, 4] * 3)


async def test_sticky_sessions_take_turns_for_the_slots(workers: WebWorkers):
    running, may_end = [], asyncio.Event()
    app = counting_app(running, may_end)
    options = {"key": Sticky(header="session"), "max_concurrent_requests": 1}
    app.add_middleware(ShardMiddleware, **workers.join_options("a"), **options)
    await workers.serve("a", app)
    requests, slots = [], workers["a"].shards.slots
    for name in ["hot"] * 4 + ["other"]:
        request = workers.get_json(f"/k/{name}", via="a", headers={"session": name})
        requests.append(asyncio.create_task(request))
        await until(lambda: slots.waiting + len(running) == len(requests))
    may_end.set()
    await asyncio.gather(*requests)
    assert running.index("other") <= 2


@pytest.mark.heavy
async def test_a_rejected_key_lasts_until_its_waiting_request_has_a_slot(workers, monkeypatch):
    monkeypatch.setattr(rejection, "_LINGER_S", 0.3)

    async def state(shard):
        if shard.key == "unknown":
            workers.events.append("rejected")
            raise rejection.Reject(404)
        yield

    await workers.start("a", state=state, max_concurrent_requests=1)
    slow = asyncio.create_task(workers.get_json("/k/y/slow", via="a"))
    await workers.wait_for_event("slow request began")
    request = asyncio.create_task(workers.get("/k/unknown", via="a"))
    await until(lambda: workers["a"].shards.slots.waiting)
    starts = workers.events.count("rejected")
    await asyncio.sleep(1)
    assert workers.events.count("rejected") == starts
    workers.slow_requests_may_end.set()
    assert ((await request).status, await slow) == (404, "a")


@pytest.mark.long
async def test_a_handler_that_computes_in_an_inner_middleware_takes_turns(workers: WebWorkers):
    app, order = FastAPI(), []

    @app.middleware("http")
    async def run_in_another_task(request, call_next):
        return await call_next(request)

    @app.get("/k/{key}")
    async def handle(key: str):
        order.append(key)
        burn_cpu(0.03)

    app.add_middleware(ShardMiddleware, **workers.join_options("a"), key="/k/{key}")
    await workers.serve("a", app)
    for key in ("hot", "other"):
        await workers.get(f"/k/{key}", via="a")
    hot = [asyncio.create_task(workers.get("/k/hot", via="a")) for _ in range(60)]
    await until(lambda: len(order) > 5)
    await workers.get("/k/other", via="a")
    assert len(order) < 40
    await asyncio.gather(*hot)


@pytest.mark.long
@each_entry
async def test_a_move_in_the_middle_of_an_uploads_backlog_loses_no_message(workers, via):
    stored = []
    await workers.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    for name in "ab":
        app = workers.build_app(name)

        @app.websocket("/k/{key}/upload")
        async def upload(socket: WebSocket):
            await socket.accept()
            async for text in socket.iter_text():
                time.sleep(0.025)  # noqa: ASYNC251 - it holds the loop
                stored.append(text)

        app.add_middleware(ShardMiddleware, **workers.join_options(name), key="/k/{key}")
        await workers.serve(name, app)
        await workers.who_serves("/k/x", via=name)
    texts = [str(number) for number in range(100)]
    async with workers.open_websocket("/k/x/upload", via=via) as socket:
        for text in texts:
            await socket.send_str(text)
        await workers.begin_handoff("x", to="b")
        assert len(stored) < 70
        assert (await socket.receive()).data == 1012
    assert stored == texts
