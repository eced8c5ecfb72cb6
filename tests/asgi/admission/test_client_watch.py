"""The middleware never cancels the server's `receive`, which gunicorn takes for a disconnect."""

import asyncio

import pytest

from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.admission.client_watch import ClientWatch
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until

POST = {"type": "http", "method": "POST", "headers": [(b"content-length", b"2")]}
DISCONNECT = {"type": "http.disconnect"}


def like_gunicorn(app, cancelled):
    """Record the calls of `receive` that are cancelled before the response is complete."""

    async def serve(scope, receive, send):
        sent = []

        async def receive_or_record():
            try:
                return await receive()
            except asyncio.CancelledError:
                if "http.response.body" not in sent:
                    cancelled.append(scope["path"])
                raise

        async def record_and_send(message):
            sent.append(message["type"])
            await send(message)

        await app(scope, receive_or_record, record_and_send)

    return serve


async def start_both(workers, cancelled, add_routes=lambda _app: None, **options):
    await workers.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    for name in "ab":
        add_routes(app := workers.build_app(name))
        app.add_middleware(ShardMiddleware, **workers.join_options(name), key="/k/{key}", **options)
        await workers.serve(name, like_gunicorn(app, cancelled))
        for key in "xy":
            assert await workers.who_serves(f"/k/{key}", via=name) == "a"


@pytest.mark.heavy
@pytest.mark.parametrize("event", ["slot is free", "key moves"])
async def test_a_wait_for_a_slot_cancels_no_receive(workers: WebWorkers, event):
    cancelled = []
    await start_both(workers, cancelled, max_concurrent_requests=1)
    slow = asyncio.create_task(workers.get_json("/k/y/slow", via="a"))
    await workers.wait_for_event("slow request began")
    posts = asyncio.gather(*(workers.post_json("/k/x/digest", via=via, data=b"x") for via in "ab"))
    await until(lambda: workers["a"].shards.slots.waiting == 2)
    if event == "key moves":
        await workers.begin_handoff("x", to="b")
        await posts
    workers.slow_requests_may_end.set()
    await asyncio.gather(posts, slow)
    assert not cancelled


async def test_the_end_of_a_poll_cancels_no_receive(workers: WebWorkers):
    async def poll(_scope, receive, _send):
        workers.events.append("poll began")
        while await receive() != DISCONNECT:
            pass

    cancelled = []
    await start_both(
        workers,
        cancelled,
        lambda app: app.mount("/k/x/until-left", poll),
        long_polls=lambda request: "until-left" in request.path,
    )
    response = asyncio.create_task(workers.get("/k/x/until-left/", via="a"))
    await workers.wait_for_event("poll began")
    await workers.begin_handoff("x", to="b")
    assert ((await response).status, cancelled) == (503, [])


def server_with(*outcomes):
    unread = list(outcomes)

    async def receive():
        if isinstance(outcome := unread.pop(0), Exception):
            raise outcome
        return outcome

    return receive, unread


def part(body, *, more=False):
    return {"type": "http.request", "body": body, "more_body": more}


async def test_the_application_gets_the_body_and_then_the_disconnect():
    watch = ClientWatch(POST, server_with(part(b"a", more=True), part(b"b"), DISCONNECT)[0])
    assert await watch.client_left()
    assert [await watch.receive() for _ in range(3)] == [part(b"ab"), DISCONNECT, DISCONNECT]


async def test_a_small_body_is_forwarded_in_one_message():
    parts = part(b"a", more=True), part(b"b", more=True), part(b"")
    watch = ClientWatch(POST, server_with(*parts, DISCONNECT)[0])
    assert [await watch.receive_small_body(), await watch.receive()] == [part(b"ab"), DISCONNECT]


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_body_that_an_outer_middleware_repeats_arrives_once(is_forwarded):
    watch = ClientWatch(POST, server_with(part(b"ab"), part(b"ab"), DISCONNECT)[0])
    received = [await watch.receive_small_body()] if is_forwarded else []
    assert not await watch.client_left()
    received += [await watch.receive() for _ in range(2 - len(received))]
    assert received == [part(b"ab"), DISCONNECT]


@pytest.mark.parametrize("header", [(b"content-length", b"2"), (b"transfer-encoding", b"chunked")])
async def test_a_kept_body_is_read_to_its_end_and_no_further(header):
    receive, unread = server_with(part(b"a", more=True), part(b"b"), DISCONNECT)
    watch = ClientWatch({**POST, "headers": [header]}, receive)
    for _ in range(2):
        await watch.keep_body()
        await asyncio.sleep(0)
    assert unread == [DISCONNECT]
    assert await watch.client_left()
    assert await watch.receive() == part(b"ab")


async def test_the_application_gets_the_error_of_an_outer_middleware():
    watch = ClientWatch(POST, server_with(part(b"a", more=True), ValueError("too large"))[0])
    assert not await watch.client_left()
    assert await watch.receive() == part(b"a", more=True)
    with pytest.raises(ValueError, match="too large"):
        await watch.receive()


@pytest.mark.parametrize(
    ("header", "unread_count"),
    [
        ((b"content-length", b"400000"), 10),
        ((b"expect", b"100-continue"), 10),
        ((b"transfer-encoding", b"chunked"), 8),
    ],
)
async def test_a_large_or_unsent_body_stays_with_the_server(header, unread_count):
    receive, unread = server_with(*[part(bytes(40_000), more=True)] * 10)
    assert not await ClientWatch({**POST, "headers": [header]}, receive).client_left()
    assert len(unread) == unread_count
