"""With `key=Sticky(...)`, the middleware sends each session to the web worker in which it began.

Sessions are not shards. The middleware prefixes the application's session id with `wTAG~`, where
the *tag* of 16 hexadecimal digits names the worker.

`workers` runs web workers under uvicorn in this process. `via` is the worker that receives a
request, and `workers[NAME]` is the middleware's internal `Worker`. `/session` begins a session
unless the request has an id, and returns the serving "worker", the "id" that it saw and whether
that "is_known" there. The other routes respond with the serving worker's name.

`BY_HEADER` and `BY_COOKIE` are `Sticky` keys that find the id in the header `x-session` or in a
cookie. `begin_session_on` begins a session on the given worker.
"""

import asyncio
import collections
import itertools

import aiohttp
import litestar
import pytest
from litestar.middleware import DefineMiddleware

from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.sessions.placement import Load
from tests.asgi.sticky_sessions import (
    BY_COOKIE,
    BY_HEADER,
    Session,
    begin_session,
    begin_session_on,
    start_sticky_worker,
)
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.cluster import NAMESPACE
from tests.waiting import until


def test_a_new_session_costs_more_with_more_sessions_and_most_on_a_nearly_full_core():
    # `cpu` is in cores. The worker with the lowest `cost` is preferred for a new session.
    idle = Load(sessions=3, cpu=0.01)
    one_more_session = Load(sessions=4, cpu=0.02)
    many_light_sessions = Load(sessions=100, cpu=0.1)
    nearly_full_core = Load(sessions=3, cpu=0.9)
    assert idle.cost < one_more_session.cost < many_light_sessions.cost < nearly_full_core.cost


@pytest.fixture(autouse=True)
def long_timeout_for_load_requests(monkeypatch):
    """Keep a slow test machine from making a worker report its load too late to get sessions."""
    monkeypatch.setattr("shard_coordinator.asgi.sessions.placement._SURVEY_TIMEOUT_S", 20.0)


def fix_cpu_use(worker, *, cores):
    """Replace the worker's measurement, which is that of the whole test process."""
    worker.sessions.sample = lambda: None
    worker.sessions._own.cpu = cores


async def start_two_workers(workers: WebWorkers):
    """Start the idle workers "a" and "b", and wait until "a" is aware of both."""
    await start_sticky_worker(workers, "a")
    await start_sticky_worker(workers, "b")
    await until(lambda: len(workers["a"].router.executors()) == 2)
    for name in "ab":
        fix_cpu_use(workers[name], cores=0.0)


async def is_session_known(workers: WebWorkers, session: Session, *, via):
    body = await workers.get_json("/session", via=via, headers=session.headers)
    return body["is_known"]


async def wait_for_equal_routing_tables(workers: WebWorkers):
    def active_addresses(name):
        rows = workers[name].router.executors().values()
        return {row.address for row in rows if row.status == "active"}

    running = {workers[name].sessions.address for name in "ab"}
    await until(lambda: active_addresses("a") == active_addresses("b") == running)


async def wait_until_out_of_service(workers: WebWorkers, name, *, seen_by):
    router = workers[seen_by].router
    await until(lambda: router.executors()[executor_name(name)].status != "active")


@pytest.mark.long
async def test_sessions_spread_over_workers_and_stay_there_after_a_scale_out(workers: WebWorkers):
    await start_two_workers(workers)
    sessions = [await begin_session(workers, via="a") for _ in range(24)]
    # Each worker gets at least half of its even share of 12.
    counts = collections.Counter(session.worker for session in sessions)
    assert min(counts["a"], counts["b"]) >= 6

    await start_sticky_worker(workers, "c")
    fix_cpu_use(workers["c"], cores=0.0)
    for session, via in itertools.product(sessions, "abc"):
        body = await workers.get_json("/session", via=via, headers=session.headers)
        assert body["worker"] == session.worker
        assert body["is_known"]
    new_session = await begin_session(workers, via="c")
    assert new_session.worker == "c"  # which has the fewest
    assert workers["a"].router.owners() == {}  # no shard was created


@pytest.mark.long
async def test_a_worker_with_a_busy_core_gets_no_new_sessions(workers: WebWorkers):
    await start_two_workers(workers)
    fix_cpu_use(workers["a"], cores=0.1)
    fix_cpu_use(workers["b"], cores=0.95)
    assert {(await begin_session(workers, via="a")).worker for _ in range(10)} == {"a"}


@pytest.mark.long
async def test_sessions_work_in_litestar_together_with_the_always_option(workers: WebWorkers):
    """`always=["cron"]` runs that shard without any request, on exactly one of the two workers."""

    def build(name):
        @litestar.get("/session")
        async def session() -> litestar.Response[dict[str, str]]:
            return litestar.Response({"worker": name}, headers={"x-session": "id"})

        options = workers.join_options(name)
        options |= {"key": BY_HEADER, "always": ["cron"], "state": workers.record_start_and_stop}
        middleware = [DefineMiddleware(ShardMiddleware, **options)]
        return litestar.Litestar([session], middleware=middleware, logging_config=None)

    for name in "ab":
        await workers.serve(name, build(name))
    session = await begin_session_on(workers, "b")
    for via in "ab":
        response = await workers.get("/session", via=via, headers=session.headers)
        assert await response.json() == {"worker": "b"}
        assert response.headers["x-session"] == session.headers["x-session"]
    await until(lambda: workers.events == ["shard started"])


@pytest.mark.long
async def test_the_listening_socket_is_found_even_if_the_first_request_came_without_a_socket(
    workers: WebWorkers,
):
    """A worker finds that socket from a request, and watches it to notice the server's exit."""
    await start_sticky_worker(workers, "a")
    workers["a"].watch_server({"server": ("app", None)})  # as httpx's ASGITransport has it
    await begin_session(workers, via="a")
    assert workers["a"]._listeners


@pytest.mark.long
async def test_a_browser_follows_a_rotated_cookie(workers: WebWorkers):
    for name in "ab":
        await start_sticky_worker(workers, name, BY_COOKIE)
    # From here on, `workers` sends its requests with a client that keeps cookies. `unsafe` makes
    # it accept them from an IP address.
    async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as workers.http:
        # Even before a session exists, the middleware's own cookie keeps the browser on one worker.
        (worker,) = {await workers.get_json("/plain", via=via) for via in "abab"}
        await workers.get_json("/session", via="a")
        # Each response sets a new id, such as "a1". The next request brings it to that worker.
        for number, via in enumerate("abab"):
            body = await workers.get_json("/session?rotate=1", via=via)
            assert body == {"worker": worker, "id": f"{worker}{number}", "is_known": True}


@pytest.mark.long
async def test_a_session_does_not_pass_to_a_replacement_with_the_same_name(workers: WebWorkers):
    await start_two_workers(workers)
    session = await begin_session_on(workers, "b")
    await workers.stop("b")
    assert not await is_session_known(workers, session, via="a")

    await start_sticky_worker(workers, "b")
    assert workers["b"].name == executor_name("b")
    await wait_for_equal_routing_tables(workers)
    # A cordoned worker gets only its own sessions, so this one would go there if it were its own.
    await workers.operator.cordon_executor(NAMESPACE, executor_name("b"), reason="test")
    await wait_until_out_of_service(workers, "b", seen_by="a")
    assert await workers.who_serves("/session", via="a", headers=session.headers) == "a"


@pytest.mark.long
async def test_all_workers_route_a_forged_id_alike_as_an_unknown_session(workers: WebWorkers):
    await start_two_workers(workers)
    await wait_for_equal_routing_tables(workers)
    # A well-formed tag is removed, even if it names no worker. A malformed id is left unchanged.
    malformed_ids = ["w~", "b-0~x", "w123456789abcdef~x", "x" * 5000]
    sent_and_seen_ids = [("w0123456789abcdef~x", "x"), *((sent, sent) for sent in malformed_ids)]
    for sent, seen in sent_and_seen_ids:
        via_a = await workers.get_json("/session", via="a", headers={"x-session": sent})
        via_b = await workers.get_json("/session", via="b", headers={"x-session": sent})
        assert via_a == via_b
        assert via_a["id"] == seen
        assert not via_a["is_known"]


@pytest.mark.long
@pytest.mark.parametrize("action", ["drain_executor", "cordon_executor"])
async def test_a_worker_out_of_service_keeps_its_sessions_and_gets_no_more(
    workers: WebWorkers, action
):
    await start_two_workers(workers)
    session = await begin_session_on(workers, "b")
    async with workers.open_websocket("/k/x/ws", via="a", headers=session.headers) as socket:
        await getattr(workers.operator, action)(NAMESPACE, executor_name("b"), reason="test")
        await wait_until_out_of_service(workers, "b", seen_by="b")
        assert {(await begin_session(workers, via=via)).worker for via in "ab" * 5} == {"a"}
        for via in "ab":
            assert await is_session_known(workers, session, via=via)
        await socket.send_str("open")
        assert await socket.receive_bytes() == b"b:open"


@pytest.mark.long
@pytest.mark.parametrize("via", ["a", "b"])
async def test_an_exit_finishes_requests_and_ends_streams(workers: WebWorkers, via):
    await start_two_workers(workers)
    session = await begin_session_on(workers, "b")
    slow = asyncio.create_task(workers.get_json("/k/x/slow", via=via, headers=session.headers))
    await workers.wait_for_event("slow request began")
    async with (
        workers.open_response("/k/x/stream", via=via, headers=session.headers) as stream,
        workers.open_websocket("/k/x/ws", via=via, headers=session.headers) as socket,
    ):
        assert await stream.content.readline() == b"data: b\n"
        stopping = asyncio.create_task(workers.stop("b"))
        assert (await socket.receive()).data == aiohttp.WSCloseCode.SERVICE_RESTART
        assert await stream.read() == b"\n"  # the rest of the first event, and then the end
    # The exiting worker gets no new session, but still finishes the slow request.
    assert (await begin_session(workers, via="a")).worker == "a"
    workers.slow_requests_may_end.set()
    assert await slow == "b"
    await stopping


@pytest.mark.long
async def test_sessions_begin_and_continue_while_the_coordinator_is_down(workers: WebWorkers):
    await start_two_workers(workers)
    session = await begin_session_on(workers, "b")
    await workers.cluster.stop()
    assert await is_session_known(workers, session, via="a")
    assert {(await begin_session(workers, via="a")).worker for _ in range(8)} == {"a", "b"}


@pytest.mark.long
async def test_an_unreachable_worker_is_not_treated_as_gone(workers: WebWorkers):
    await start_sticky_worker(workers, "b")
    session = await begin_session_on(workers, "b")
    await start_sticky_worker(workers, "a", timeout_s=0.5)
    # While "b" is registered but rejects requests, its session gets 503 instead of moving to "a".
    sessions = workers["b"].sessions
    address, sessions.address = sessions.address, ""  # which makes it reject them
    response = await workers.get("/session", via="a", headers=session.headers)
    assert (response.status, response.headers["retry-after"]) == (503, "1")
    sessions.address = address
    assert await is_session_known(workers, session, via="a")
