"""With `key=Sticky(...)`, the middleware sends each session to the web worker in which it began.

Sessions are not shards. The middleware prefixes the application's session id with `wTAG~`, where
the *tag* names the worker, and removes the prefix from requests. While the application sets no
session cookie, the middleware sets its own, `sid-worker`.

The first tests check this rewriting alone. The others run uvicorn workers with a real node; `via`
is the worker that receives a request.

`workers.get(path, via=via)` and `workers.get_json(path, via=via)` send a GET. Worker "b" joins as
the executor "b-0". Besides `/session`, each worker has routes that reveal its name: `/plain`
returns it, `/k/x/stream` sends "data: NAME", and `/k/x/ws` echoes with the prefix "NAME:".
`/k/x/slow` adds "slow request began" to `workers.events`, and returns the name once
`workers.slow_requests_may_end` is set.
"""

import asyncio
import collections
import itertools

import aiohttp
import litestar
import pytest
from litestar.middleware import DefineMiddleware

from shard_coordinator.asgi import ShardMiddleware, Sticky
from shard_coordinator.asgi.sessions import Load
from shard_coordinator.asgi.sticky import SessionId
from tests.asgi.sticky_sessions import (
    BY_COOKIE,
    BY_HEADER,
    begin_session,
    begin_session_on,
    start_sticky_worker,
)
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until

TAG, OTHER_TAG = "0123456789abcdef", "f" * 16


async def rewrite_headers(sticky, request, response=(), scheme="http"):
    """Pass request and response headers through the worker `TAG`.

    Returns three lists: the tags found in the request, the header values that the application gets,
    and the header values that the client gets.
    """
    scope = {"headers": [(name.encode(), text.encode()) for name, text in request]}
    scope["scheme"] = scheme
    session, sent = SessionId(sticky, scope), asyncio.Queue()
    session.worker = TAG
    headers = [(name.encode(), text.encode()) for name, text in response]
    await session.tagging(sent.put)({"type": "http.response.start", "headers": headers})
    both = scope["headers"], sent.get_nowait()["headers"]
    return session.tags, *([text.decode() for _, text in headers] for headers in both)


@pytest.mark.parametrize("value", ["abc", '"a b"', "a=b==", f"w{OTHER_TAG}~abc", "é"])
async def test_the_application_sees_its_original_session_id(value):
    _, _, (sent,) = await rewrite_headers(BY_HEADER, [], [("X-Session", value)])
    assert await rewrite_headers(BY_HEADER, [("x-session", sent)]) == ([TAG], [value], [])
    _, _, (sent,) = await rewrite_headers(BY_COOKIE, [], [("Set-Cookie", f"sid={value}; Secure")])
    assert sent.endswith("; Secure")
    # Other cookies are unchanged, even `xsid`, whose name ends alike and whose value looks tagged.
    cookies = [("cookie", f"a=1; {sent.removesuffix('; Secure')}; xsid=w{TAG}~2")]
    assert await rewrite_headers(BY_COOKIE, cookies) == (
        [TAG],
        [f"a=1; sid={value}; xsid=w{TAG}~2"],
        [],
    )


@pytest.mark.parametrize("deletion", ["sid=; Max-Age=0", 'sid=""; Max-Age=0'])
async def test_a_deleted_cookie_names_no_worker(deletion):
    request = [("cookie", f"sid=w{TAG}~1; sid-worker=w{TAG}~2")]
    _, cookies, sent = await rewrite_headers(BY_COOKIE, request, [("set-cookie", deletion)])
    # The application sees no tag. Its deletion passes unchanged, and `sid-worker` is deleted too.
    assert cookies == ["sid=1"]
    assert sent == [deletion, "sid-worker=; Max-Age=0; Path=/; HttpOnly; SameSite=Lax"]


async def test_the_middleware_sets_a_cookie_of_its_own_and_hides_it_from_the_application():
    _, _, (sent,) = await rewrite_headers(BY_COOKIE, [], scheme="https")
    assert sent.startswith(f"sid-worker=w{TAG}~")
    assert sent.endswith("SameSite=None; Secure")
    assert await rewrite_headers(BY_COOKIE, [("cookie", sent.partition(";")[0])]) == ([TAG], [], [])


def test_wrong_options_are_explained():
    for options in ({}, {"cookie": "a", "header": "b"}):
        with pytest.raises(TypeError, match="either `cookie` or `header`"):
            Sticky(**options)
    for name in ("", "a b", "a=b", "é", 7):
        with pytest.raises(ValueError, match="needs a name"):
            Sticky(cookie=name)
    for options in ({"shard_count": 4}, {"state": lambda _: (yield)}):
        with pytest.raises(ValueError, match="not shards"):
            ShardMiddleware(None, namespace="n", key=BY_COOKIE, **options)


def test_cpu_load_outweighs_session_count():
    # `cpu` is in cores. `cost` is that of giving the worker one more session.
    assert (
        Load(sessions=3, cpu=0.01).cost
        < Load(sessions=4, cpu=0.02).cost
        < Load(sessions=100, cpu=0.1).cost
        < Load(sessions=3, cpu=0.9).cost
    )


@pytest.fixture
async def two_workers(workers: WebWorkers):
    """Workers "a" and "b", with "a" aware of both."""
    await start_sticky_worker(workers, "a")
    await start_sticky_worker(workers, "b")
    await until(lambda: len(workers["a"].router.executors()) == 2)
    return workers


@pytest.mark.long
async def test_sessions_spread_over_workers_and_stay_there_after_a_scale_out(
    two_workers: WebWorkers,
):
    sessions = [await begin_session(two_workers, via="a") for _ in range(24)]
    # Each worker gets at least half of its even share of 12.
    assert min(collections.Counter(worker for worker, _ in sessions)[name] for name in "ab") >= 6
    await start_sticky_worker(two_workers, "c")
    for (worker, headers), via in itertools.product(sessions, "abc"):
        body = await two_workers.get_json("/session", via=via, headers=headers)
        assert (body["worker"], body["is_known"]) == (worker, True)
    assert (
        await begin_session(two_workers, via="c")
    ).worker == "c"  # the new worker has the fewest
    assert two_workers["a"].router.owners() == {}  # no shard was created


@pytest.mark.long
async def test_a_worker_with_a_busy_core_gets_no_new_sessions(two_workers: WebWorkers, monkeypatch):
    for name, cpu in (("a", 0.1), ("b", 0.95)):  # they share this process's CPU clock
        # Turn the measurement off, and set the worker's CPU use by hand, in cores.
        monkeypatch.setattr(two_workers[name].sessions, "sample", lambda: None)
        two_workers[name].sessions._own.cpu = cpu
    assert {(await begin_session(two_workers, via="a")).worker for _ in range(10)} == {"a"}


@pytest.mark.long
async def test_sessions_work_in_litestar_together_with_the_always_option(workers: WebWorkers):
    """`always=["cron"]` runs that shard without any request, on exactly one of the two workers."""
    # This generator adds "shard started" to `workers.events` each time a shard starts.
    state = workers.record_start_and_stop

    def build(name):
        @litestar.get("/session")
        async def session() -> litestar.Response[dict[str, str]]:
            return litestar.Response({"worker": name}, headers={"x-session": "id"})

        options = {"namespace": NAMESPACE, "endpoints": workers.endpoints, "name": name}
        options |= {"key": BY_HEADER, "always": ["cron"], "state": state}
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
    async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as workers.http:
        # Even before a session exists, the middleware's own cookie keeps the browser on one worker.
        (worker,) = {await workers.get_json("/plain", via=via) for via in "abab"}
        await workers.get_json("/session", via="a")
        # Each response sets a new session id, which the next request presents to the same worker.
        for number, via in enumerate("abab"):
            body = await workers.get_json("/session?rotate=1", via=via)
            assert body == {"worker": worker, "id": f"{worker}{number}", "is_known": True}


@pytest.mark.long
async def test_forged_ids_and_those_of_a_replaced_worker_are_unknown_sessions(
    two_workers: WebWorkers,
):
    old = (await begin_session_on(two_workers, "b")).headers["x-session"]
    # The session's worker exits, so "a" serves its id as an unknown session.
    await two_workers.stop("b")
    body = await two_workers.get_json("/session", via="a", headers={"x-session": old})
    assert body["is_known"] is False
    await start_sticky_worker(two_workers, "b")
    # The replacement has the same executor name. Wait until both workers know of it.
    assert two_workers["b"].name == "b-0"
    await until(lambda: two_workers["a"].router.cursor == two_workers["b"].router.cursor)
    # An unknown tag is removed, and a malformed one stays. Either way, both workers agree.
    garbled = ["w~", "b-0~x", f"w{TAG[1:]}~x", "x" * 5000]
    for sent, plain in [(f"w{TAG}~x", "x"), *zip(garbled, garbled, strict=True)]:
        first, second = [
            await two_workers.get_json("/session", via=via, headers={"x-session": sent})
            for via in "ab"
        ]
        assert first == second
        assert (first["id"], first["is_known"]) == (plain, False)
    # A cordoned worker still gets its own sessions. The old id goes to "a", so it does not name the
    # replacement, although that has the same executor name.
    await two_workers.operator.cordon_executor(NAMESPACE, "b-0", reason="test")
    await until(lambda: two_workers["a"].router.executors()["b-0"].status != "active")
    assert await two_workers.who_serves("/session", via="a", headers={"x-session": old}) == "a"


@pytest.mark.long
@pytest.mark.parametrize("action", ["drain_executor", "cordon_executor"])
async def test_a_worker_out_of_service_keeps_its_sessions_and_gets_no_more(
    two_workers: WebWorkers, action
):
    session = await begin_session_on(two_workers, "b")
    async with two_workers.http.ws_connect(
        two_workers.url("/k/x/ws", via="a"), headers=session.headers
    ) as socket:
        await getattr(two_workers.operator, action)(NAMESPACE, "b-0", reason="test")
        await until(lambda: two_workers["b"].router.executors()["b-0"].status != "active")
        assert {(await begin_session(two_workers, via=via)).worker for via in "ab" * 5} == {"a"}
        for via in "ab":
            assert (await two_workers.get_json("/session", via=via, headers=session.headers))[
                "is_known"
            ]
        await socket.send_str("open")
        assert await socket.receive_bytes() == b"b:open"


@pytest.mark.long
@pytest.mark.parametrize("via", ["a", "b"])
async def test_an_exit_finishes_requests_and_ends_streams(two_workers: WebWorkers, via):
    session = await begin_session_on(two_workers, "b")
    slow = asyncio.create_task(two_workers.get_json("/k/x/slow", via=via, headers=session.headers))
    await until(lambda: "slow request began" in two_workers.events)
    async with (
        two_workers.http.get(
            two_workers.url("/k/x/stream", via=via), headers=session.headers
        ) as stream,
        two_workers.http.ws_connect(
            two_workers.url("/k/x/ws", via=via), headers=session.headers
        ) as socket,
    ):
        assert await stream.content.readline() == b"data: b\n"
        stopping = asyncio.create_task(two_workers.stop("b"))
        assert (await socket.receive()).data == 1012  # close code: service restart
        assert await stream.read() == b"\n"
    # The exiting worker gets no new session, but still finishes the slow request.
    assert (await begin_session(two_workers, via="a")).worker == "a"
    two_workers.slow_requests_may_end.set()
    assert await slow == "b"
    await stopping


@pytest.mark.long
async def test_sessions_begin_and_continue_while_the_coordinator_is_down(two_workers: WebWorkers):
    session = await begin_session_on(two_workers, "b")
    await two_workers.cluster.stop()
    assert (await two_workers.get_json("/session", via="a", headers=session.headers))["is_known"]
    assert {(await begin_session(two_workers, via="a")).worker for _ in range(8)} == {"a", "b"}


@pytest.mark.long
async def test_an_unreachable_worker_is_not_treated_as_gone(workers: WebWorkers):
    await start_sticky_worker(workers, "b")
    session = await begin_session_on(workers, "b")
    await start_sticky_worker(workers, "a", timeout_s=0.5)
    # While "b" is registered but rejects requests, its session gets 503 instead of moving to "a".
    sessions = workers["b"].sessions
    address, sessions.address = sessions.address, ""  # it rejects all requests
    response = await workers.get("/session", via="a", headers=session.headers)
    assert (response.status, response.headers["retry-after"]) == (503, "1")
    sessions.address = address
    assert (await workers.get_json("/session", via="a", headers=session.headers))["is_known"]
