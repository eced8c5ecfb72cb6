"""With `key=Sticky(...)`, the middleware sends each session to the web worker in which it began.

Sessions are not shards. The middleware prefixes the application's session id with `wTAG~`, where
the *tag* names the worker, and removes the prefix from requests. While the application sets no
session cookie, the middleware sets its own, `sid-worker`.

The first tests check this rewriting alone. The others run uvicorn workers with a real node; `via`
is the worker that receives a request.

`fleet.get(via, path)` and `fleet.json(via, path)` send a GET. Worker "b" joins as the executor
"b-0". Besides `/session`, each worker has routes that reveal its name: `/plain` returns it,
`/k/x/stream` sends "data: NAME", and `/k/x/ws` echoes with the prefix "NAME:". `/k/x/slow` adds
"begun" to `fleet.events`, and returns the name once `fleet.gate` is set.
"""

import asyncio
import collections
import itertools

import aiohttp
import litestar
import pytest
from fastapi import Request, Response
from litestar.middleware import DefineMiddleware

from shard_coordinator.asgi import ShardMiddleware, Sticky
from shard_coordinator.asgi.sessions import Load
from shard_coordinator.asgi.sticky import SessionId
from tests.asgi.service import build_app
from tests.client.cluster import NAMESPACE
from tests.waiting import until

TAG, OTHER_TAG = "0123456789abcdef", "f" * 16
COOKIE, HEADER = Sticky(cookie="sid"), Sticky(header="X-Session")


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
    _, _, (sent,) = await rewrite_headers(HEADER, [], [("X-Session", value)])
    assert await rewrite_headers(HEADER, [("x-session", sent)]) == ([TAG], [value], [])
    _, _, (sent,) = await rewrite_headers(COOKIE, [], [("Set-Cookie", f"sid={value}; Secure")])
    assert sent.endswith("; Secure")
    # Other cookies are unchanged, even `xsid`, whose name ends alike and whose value looks tagged.
    cookies = [("cookie", f"a=1; {sent.removesuffix('; Secure')}; xsid=w{TAG}~2")]
    assert await rewrite_headers(COOKIE, cookies) == (
        [TAG],
        [f"a=1; sid={value}; xsid=w{TAG}~2"],
        [],
    )


@pytest.mark.parametrize("deletion", ["sid=; Max-Age=0", 'sid=""; Max-Age=0'])
async def test_a_deleted_cookie_names_no_worker(deletion):
    request = [("cookie", f"sid=w{TAG}~1; sid-worker=w{TAG}~2")]
    _, cookies, sent = await rewrite_headers(COOKIE, request, [("set-cookie", deletion)])
    # The application sees no tag. Its deletion passes unchanged, and `sid-worker` is deleted too.
    assert cookies == ["sid=1"]
    assert sent == [deletion, "sid-worker=; Max-Age=0; Path=/; HttpOnly; SameSite=Lax"]


async def test_the_middleware_sets_a_cookie_of_its_own_and_hides_it_from_the_application():
    _, _, (sent,) = await rewrite_headers(COOKIE, [], scheme="https")
    assert sent.startswith(f"sid-worker=w{TAG}~")
    assert sent.endswith("SameSite=None; Secure")
    assert await rewrite_headers(COOKIE, [("cookie", sent.partition(";")[0])]) == ([TAG], [], [])


def test_wrong_options_are_explained():
    for options in ({}, {"cookie": "a", "header": "b"}):
        with pytest.raises(TypeError, match="either `cookie` or `header`"):
            Sticky(**options)
    for name in ("", "a b", "a=b", "é", 7):
        with pytest.raises(ValueError, match="needs a name"):
            Sticky(cookie=name)
    for options in ({"shard_count": 4}, {"state": lambda _: (yield)}):
        with pytest.raises(ValueError, match="not shards"):
            ShardMiddleware(None, namespace="n", key=COOKIE, **options)


def test_cpu_load_outweighs_session_count():
    # `cpu` is in cores. `cost` is that of giving the worker one more session.
    assert (
        Load(sessions=3, cpu=0.01).cost
        < Load(sessions=4, cpu=0.02).cost
        < Load(sessions=100, cpu=0.1).cost
        < Load(sessions=3, cpu=0.9).cost
    )


async def start_worker(fleet, worker, key=HEADER, **options):
    """Start a worker whose `/session` route creates and recognizes sessions."""
    app, sessions, numbers = build_app(worker, fleet.events, fleet.gate), set(), itertools.count()

    @app.get("/session")
    async def session(request: Request, response: Response, *, rotate: bool = False):
        sid = request.headers.get("x-session") or request.cookies.get("sid")
        is_known = sid in sessions
        if sid is None or rotate:
            sessions.discard(sid)
            sessions.add(new := f"{worker}{next(numbers)}")
            response.headers["x-session"] = new
            response.set_cookie("sid", new)
        return {"worker": worker, "id": sid, "is_known": is_known}

    options |= {"namespace": NAMESPACE, "endpoints": fleet.endpoints, "name": worker}
    app.add_middleware(ShardMiddleware, key=key, **options)
    await fleet.serve(worker, app)


async def begin_session(fleet, via):
    """Return a new session's worker, and the headers that continue the session."""
    response = await fleet.get(via, "/session")
    return (await response.json())["worker"], {"x-session": response.headers["x-session"]}


async def begin_session_on(fleet, worker):
    """Begin sessions until one lands on `worker`, and return the headers that continue it."""

    async def attempt():
        served_by, headers = await begin_session(fleet, worker)
        return served_by == worker and headers

    return await until(attempt)


@pytest.fixture
async def two_workers(fleet):
    """Workers "a" and "b", with "a" aware of both."""
    await start_worker(fleet, "a")
    await start_worker(fleet, "b")
    await until(lambda: len(fleet.worker("a").router.executors()) == 2)
    return fleet


@pytest.mark.long
async def test_sessions_spread_over_workers_and_stay_there_after_a_scale_out(two_workers):
    sessions = [await begin_session(two_workers, "a") for _ in range(24)]
    # Each worker gets at least half of its even share of 12.
    assert min(collections.Counter(worker for worker, _ in sessions)[name] for name in "ab") >= 6
    await start_worker(two_workers, "c")
    for (worker, headers), via in itertools.product(sessions, "abc"):
        body = await two_workers.json(via, "/session", headers=headers)
        assert (body["worker"], body["is_known"]) == (worker, True)
    assert (await begin_session(two_workers, "c"))[0] == "c"  # the new worker has the fewest
    assert two_workers.worker("a").router.owners() == {}  # no shard was created


@pytest.mark.long
async def test_a_worker_with_a_busy_core_gets_no_new_sessions(two_workers, monkeypatch):
    for name, cpu in (("a", 0.1), ("b", 0.95)):  # they share this process's CPU clock
        # Turn the measurement off, and set the worker's CPU use by hand, in cores.
        monkeypatch.setattr(two_workers.worker(name).sessions, "sample", lambda: None)
        two_workers.worker(name).sessions._own.cpu = cpu
    assert {(await begin_session(two_workers, "a"))[0] for _ in range(10)} == {"a"}


@pytest.mark.long
async def test_sessions_work_in_litestar_together_with_the_always_option(fleet):
    """`always=["cron"]` runs that shard without any request, on exactly one of the two workers."""
    # This generator adds "start" to `fleet.events` each time a shard starts.
    state = fleet.state

    def build(name):
        @litestar.get("/session")
        async def session() -> litestar.Response[dict[str, str]]:
            return litestar.Response({"worker": name}, headers={"x-session": "id"})

        options = {"namespace": NAMESPACE, "endpoints": fleet.endpoints, "name": name}
        options |= {"key": HEADER, "always": ["cron"], "state": state}
        middleware = [DefineMiddleware(ShardMiddleware, **options)]
        return litestar.Litestar([session], middleware=middleware, logging_config=None)

    for name in "ab":
        await fleet.serve(name, build(name))
    headers = await begin_session_on(fleet, "b")
    for via in "ab":
        response = await fleet.get(via, "/session", headers=headers)
        assert await response.json() == {"worker": "b"}
        assert response.headers["x-session"] == headers["x-session"]
    await until(lambda: fleet.events == ["start"])


@pytest.mark.long
async def test_the_listening_socket_is_found_even_if_the_first_request_came_without_a_socket(fleet):
    """A worker finds that socket from a request, and watches it to notice the server's exit."""
    await start_worker(fleet, "a")
    fleet.worker("a").watch_server({"server": ("app", None)})  # as httpx's ASGITransport has it
    await begin_session(fleet, "a")
    assert fleet.worker("a")._listeners


@pytest.mark.long
async def test_a_browser_follows_a_rotated_cookie(fleet):
    for name in "ab":
        await start_worker(fleet, name, COOKIE)
    async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as fleet.http:
        # Even before a session exists, the middleware's own cookie keeps the browser on one worker.
        (worker,) = {await fleet.json(via, "/plain") for via in "abab"}
        await fleet.json("a", "/session")
        # Each response sets a new session id, which the next request presents to the same worker.
        for number, via in enumerate("abab"):
            body = await fleet.json(via, "/session?rotate=1")
            assert body == {"worker": worker, "id": f"{worker}{number}", "is_known": True}


@pytest.mark.long
async def test_forged_ids_and_those_of_a_replaced_worker_are_unknown_sessions(two_workers):
    old = (await begin_session_on(two_workers, "b"))["x-session"]
    # The session's worker exits, so "a" serves its id as an unknown session.
    await two_workers.stop("b")
    body = await two_workers.json("a", "/session", headers={"x-session": old})
    assert body["is_known"] is False
    await start_worker(two_workers, "b")
    # The replacement has the same executor name. Wait until both workers know of it.
    assert two_workers.worker("b").name == "b-0"
    await until(
        lambda: two_workers.worker("a").router.cursor == two_workers.worker("b").router.cursor
    )
    # An unknown tag is removed, and a malformed one stays. Either way, both workers agree.
    garbled = ["w~", "b-0~x", f"w{TAG[1:]}~x", "x" * 5000]
    for sent, plain in [(f"w{TAG}~x", "x"), *zip(garbled, garbled, strict=True)]:
        first, second = [
            await two_workers.json(via, "/session", headers={"x-session": sent}) for via in "ab"
        ]
        assert first == second
        assert (first["id"], first["is_known"]) == (plain, False)
    # A cordoned worker still gets its own sessions. The old id goes to "a", so it does not name the
    # replacement, although that has the same executor name.
    await two_workers.operator.cordon_executor(NAMESPACE, "b-0", reason="test")
    await until(lambda: two_workers.worker("a").router.executors()["b-0"].status != "active")
    assert (await two_workers.json("a", "/session", headers={"x-session": old}))["worker"] == "a"


@pytest.mark.long
@pytest.mark.parametrize("action", ["drain_executor", "cordon_executor"])
async def test_a_worker_out_of_service_keeps_its_sessions_and_gets_no_more(two_workers, action):
    headers = await begin_session_on(two_workers, "b")
    async with two_workers.http.ws_connect(
        two_workers.url("a", "/k/x/ws"), headers=headers
    ) as socket:
        await getattr(two_workers.operator, action)(NAMESPACE, "b-0", reason="test")
        await until(lambda: two_workers.worker("b").router.executors()["b-0"].status != "active")
        assert {(await begin_session(two_workers, via))[0] for via in "ab" * 5} == {"a"}
        for via in "ab":
            assert (await two_workers.json(via, "/session", headers=headers))["is_known"]
        await socket.send_str("open")
        assert await socket.receive_bytes() == b"b:open"


@pytest.mark.long
@pytest.mark.parametrize("via", ["a", "b"])
async def test_an_exit_finishes_requests_and_ends_streams(two_workers, via):
    headers = await begin_session_on(two_workers, "b")
    slow = asyncio.create_task(two_workers.json(via, "/k/x/slow", headers=headers))
    await until(lambda: "begun" in two_workers.events)
    async with (
        two_workers.http.get(two_workers.url(via, "/k/x/stream"), headers=headers) as stream,
        two_workers.http.ws_connect(two_workers.url(via, "/k/x/ws"), headers=headers) as socket,
    ):
        assert await stream.content.readline() == b"data: b\n"
        stopping = asyncio.create_task(two_workers.stop("b"))
        assert (await socket.receive()).data == 1012  # close code: service restart
        assert await stream.read() == b"\n"
    # The exiting worker gets no new session, but still finishes the slow request.
    assert (await begin_session(two_workers, "a"))[0] == "a"
    two_workers.gate.set()
    assert await slow == "b"
    await stopping


@pytest.mark.long
async def test_sessions_begin_and_continue_while_the_coordinator_is_down(two_workers):
    headers = await begin_session_on(two_workers, "b")
    await two_workers.cluster.stop()
    assert (await two_workers.json("a", "/session", headers=headers))["is_known"]
    assert {(await begin_session(two_workers, "a"))[0] for _ in range(8)} == {"a", "b"}


@pytest.mark.long
async def test_an_unreachable_worker_is_not_treated_as_gone(fleet):
    await start_worker(fleet, "b")
    headers = await begin_session_on(fleet, "b")
    await start_worker(fleet, "a", timeout_s=0.5)
    # While "b" is registered but rejects requests, its session gets 503 instead of moving to "a".
    sessions = fleet.worker("b").sessions
    address, sessions.address = sessions.address, ""  # it rejects all requests
    response = await fleet.get("a", "/session", headers=headers)
    assert (response.status, response.headers["retry-after"]) == (503, "1")
    sessions.address = address
    assert (await fleet.json("a", "/session", headers=headers))["is_known"]
