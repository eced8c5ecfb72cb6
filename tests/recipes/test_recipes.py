"""The recipes of docs/web/recipes.md work through a scale-out, and fail without the middleware.

A recipe adds the sharding middleware to an application built on a third-party library.
`service.run_recipe(title)` runs it in the uvicorn workers "w0" to "w2", behind a round-robin load
balancer at `service.url`. `open_page` opens a URL in Chromium.

Most recipes keep a counter per session in one worker's memory, so counting works only if all
requests of a session reach that worker. Each `…_counter` helper provides a function that increments
one session's counter and returns the new value.
"""

import asyncio
import contextlib
import functools
import importlib.util
import re

import aiohttp
import pytest

from tests.docs.copied import conftest as copied
from tests.docs.copied.servers import Servers
from tests.docs.copied.site import KEY
from tests.recipes.conftest import read_recipe
from tests.waiting import until

LIBRARIES = (
    "mcp",
    "socketio",
    "gradio",
    "nicegui",
    "pycrdt",
    "apscheduler",
    "httpx_ws",
    "langgraph",
)
MISSING = [name for name in LIBRARIES if importlib.util.find_spec(name) is None]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(MISSING), reason=f"needs {MISSING}: run `make test-recipes`"),
    pytest.mark.filterwarnings("default"),  # the libraries' own warnings must not fail a test
]

postgresql, site = copied.postgresql, copied.site

# JavaScript for a NiceGUI page: "reloaded" after a reload, or else true once its socket is
# connected.
RELOADED_OR_CONNECTED = """performance.getEntriesByType("navigation")[0].type === "reload"
    ? "reloaded" : window.did_handshake"""
# The titles of two recipes.
JOB, YJS = "A report that is polled by id", "Yjs with pycrdt-websocket"


async def assert_counts_to_6_through_a_scale_out(service, counters):
    """Assert that each session counts from 1 to 6, while a fourth worker joins."""
    for number in range(1, 7):
        if number == 3:
            await service.add_worker()
        for count in counters:
            assert await count() == number


@contextlib.asynccontextmanager
async def mcp_counter(service):
    from mcp import Client

    # The "legacy" mode of the protocol is the one that has sessions.
    async with Client(f"{service.url}/mcp", mode="legacy") as client:

        async def count():
            return (await client.call_tool("count")).structured_content["result"]

        yield count


async def test_mcp_sessions_keep_their_state(service):
    await service.run_recipe("MCP")
    async with contextlib.AsyncExitStack() as stack:
        counters = [await stack.enter_async_context(mcp_counter(service)) for _ in range(24)]
        await assert_counts_to_6_through_a_scale_out(service, counters)
    # The MCP library logs each new session. Every original worker has some, so they were spread.
    for name in ("w0", "w1", "w2"):
        assert "Created new" in service.servers.read_log(name)


async def test_mcp_loses_sessions_without_the_middleware(service):
    await service.run_recipe("MCP", has_middleware=False)
    with pytest.raises(ExceptionGroup) as raised:
        async with mcp_counter(service) as count:
            await assert_counts_to_6_through_a_scale_out(service, [count])
    assert raised.group_contains(Exception, match="Session (not found|terminated)")


@contextlib.asynccontextmanager
async def socketio_counter(service, transports):
    import socketio

    async with aiohttp.ClientSession() as http:
        client = socketio.AsyncClient(reconnection=False, handle_sigint=False, http_session=http)
        await client.connect(service.url, transports=transports, wait_timeout=10)
        assert client.transport() == transports[-1]
        yield lambda: client.call("count")
        await client.eio.disconnect(abort=True)  # otherwise it waits for its last poll


async def test_socketio_sessions_keep_their_state_on_every_transport(service):
    await service.run_recipe("Socket.IO")
    async with contextlib.AsyncExitStack() as stack:
        kinds = [["polling"], ["websocket"], ["polling", "websocket"]] * 3
        counters = [
            await stack.enter_async_context(socketio_counter(service, kind)) for kind in kinds
        ]
        await assert_counts_to_6_through_a_scale_out(service, counters)


async def test_socketio_loses_sessions_without_the_middleware(service):
    import socketio

    await service.run_recipe("Socket.IO", has_middleware=False)
    with pytest.raises(socketio.exceptions.SocketIOError):
        async with socketio_counter(service, ["polling"]) as count:
            await count()
    assert "Invalid session" in service.read_logs()


@contextlib.asynccontextmanager
async def gradio_counter(service):
    from gradio_client import Client

    client = await asyncio.to_thread(Client, service.url, verbose=False, analytics_enabled=False)

    async def count():
        return int(await asyncio.to_thread(client.submit(api_name="/count").result, 30))

    try:
        yield count
    finally:
        await asyncio.to_thread(client.close)


def page_counter(page, within_s=60):
    """Each increment clicks "Count" in the browser, and waits for the field "Total" to change."""
    total = page.get_by_label("Total")

    async def count():
        before = await total.input_value()

        async def new_value():
            value = await total.input_value()
            return value if value != before else None

        await page.get_by_role("button", name="Count").click()
        return float(await until(new_value, within_s))

    return count


async def test_gradio_sessions_keep_their_state(service, open_page):
    await service.run_recipe("Gradio")
    async with contextlib.AsyncExitStack() as stack:
        counters = [await stack.enter_async_context(gradio_counter(service)) for _ in range(3)]
        await assert_counts_to_6_through_a_scale_out(
            service, [*counters, page_counter(await open_page(service.url))]
        )


async def test_gradio_loses_sessions_without_the_middleware(service, open_page):
    await service.run_recipe("Gradio", has_middleware=False)
    # In a browser, the total is either wrong or never changes.
    with pytest.raises((AssertionError, TimeoutError)):
        await assert_counts_to_6_through_a_scale_out(
            service, [page_counter(await open_page(service.url), within_s=5)]
        )
    # The client cancels a job whose event stream the worker does not know.
    with pytest.raises((asyncio.CancelledError, AssertionError)):
        async with gradio_counter(service) as count:
            await assert_counts_to_6_through_a_scale_out(service, [count])


async def test_nicegui_pages_keep_their_state_across_a_reconnect(service, open_page):
    await service.run_recipe("NiceGUI")
    pages = [await open_page(service.url) for _ in range(3)]
    for page in pages:
        await page.wait_for_function("window.did_handshake")
    await assert_counts_to_6_through_a_scale_out(service, list(map(page_counter, pages)))
    # Break each page's connection. The new one must find the page's state, and count on from 6.
    for page in pages:
        await page.evaluate("window.did_handshake = false; window.socket.io.engine.close()")
        await page.wait_for_function("window.did_handshake")
        assert await page_counter(page)() == 7


async def test_nicegui_reloads_pages_without_the_middleware(service, open_page):
    await service.run_recipe("NiceGUI", has_middleware=False)
    for _ in range(20):  # one socket in three reaches its page's worker by chance
        page = await open_page(service.url)
        outcome = await page.wait_for_function(RELOADED_OR_CONNECTED)
        if await outcome.json_value() == "reloaded":  # the worker did not know the page
            return
    pytest.fail("no page was reloaded")


@contextlib.asynccontextmanager
async def connected_to_room(service, document):
    from httpx_ws import aconnect_ws
    from pycrdt import Provider
    from pycrdt.websocket.websocket import HttpxWebsocket

    async with (
        aconnect_ws(f"{service.url}/room") as socket,
        Provider(document, HttpxWebsocket(socket, "room")) as provider,
    ):
        await provider.synced.wait()
        yield


def new_documents(count):
    """Yjs documents that each have one distinct entry."""
    from pycrdt import Doc, Map

    return [Doc({"map": Map({str(number): number})}) for number in range(count)]


async def edit_together(service, documents, within_s=20):
    """Connect the documents to one room, and return how many entries each has after syncing."""
    async with contextlib.AsyncExitStack() as stack:
        for document in documents:
            await stack.enter_async_context(connected_to_room(service, document))
        with contextlib.suppress(TimeoutError):
            await until(
                lambda: all(len(document["map"]) == len(documents) for document in documents),
                within_s,
            )
    return [len(document["map"]) for document in documents]


async def test_yjs_editors_share_one_document_across_a_move(service):
    await service.run_recipe(YJS)
    documents = new_documents(5)
    assert await edit_together(service, documents[:3]) == [3] * 3
    await service.add_worker()
    async with aiohttp.ClientSession() as http, http.ws_connect(f"{service.url}/room") as socket:
        await service.move_to_another_worker("room")
        async for _ in socket:
            pass
        assert socket.close_code == 1012  # "service restart": the client should reconnect
    assert await edit_together(service, documents) == [5] * 5


async def test_yjs_editors_see_only_their_own_edits_without_the_middleware(service):
    await service.run_recipe(YJS, has_middleware=False)
    assert await edit_together(service, new_documents(3), within_s=1) == [1] * 3


async def start_job(http, number):
    async with http.post("/report", params={"number": number}) as response:
        return {"report-id": response.headers["report-id"]}


async def poll_job(http, job):
    async with http.get("/report", headers=job, raise_for_status=True) as response:
        return await response.json()


async def test_a_polled_job_is_found_unless_its_worker_is_killed(service):
    await service.run_recipe(JOB)
    async with aiohttp.ClientSession(service.url) as http:
        jobs = {number: await start_job(http, number) for number in range(1, 10)}
        await service.add_worker()
        # A job squares its number. Each is polled at least four times, through the load balancer.
        for number, job in list(jobs.items()) * 4:
            assert await until(functools.partial(poll_job, http, job)) == number**2

        # Only the jobs of a killed worker are lost, and polling them returns 404.
        await service.kill_worker("w0")
        polls = (poll_job(http, job) for job in jobs.values())
        results = await asyncio.gather(*polls, return_exceptions=True)
        lost = []
        for number, result in zip(jobs, results, strict=True):
            if isinstance(result, aiohttp.ClientResponseError):
                lost.append(result.status)
            else:
                assert result == number**2
        assert set(lost) == {404}
        assert len(lost) < len(jobs)


async def test_a_polled_job_is_not_found_without_the_middleware(service):
    await service.run_recipe(JOB, has_middleware=False)
    async with aiohttp.ClientSession(service.url) as http:
        with pytest.raises(aiohttp.ClientResponseError, match="404"):
            await poll_job(http, await start_job(http, 1))


def pids_of_job_runs(service):
    """The process ID of the worker for each run of the scheduled job so far."""
    return re.findall(r"report from (\d+)", service.read_logs())


async def test_apscheduler_runs_in_one_worker_at_a_time(service):
    await service.run_recipe("APScheduler")
    await until(lambda: len(pids_of_job_runs(service)) >= 3, within_s=60)
    # All runs so far were in one worker.
    (first_pid,) = set(pids_of_job_runs(service))
    await service.add_worker()
    # The recipe runs its scheduler in the worker that owns the shard "cron".
    await service.move_to_another_worker("cron")
    await until(lambda: len(set(pids_of_job_runs(service))) == 2, within_s=60)
    before = pids_of_job_runs(service)
    await until(lambda: len(pids_of_job_runs(service)) >= len(before) + 3)
    # Since the move, the job has run neither in a third worker nor in the first.
    assert set(pids_of_job_runs(service)) == set(before)
    assert pids_of_job_runs(service).count(first_pid) == before.count(first_pid)


async def test_apscheduler_runs_in_every_worker_without_the_middleware(service):
    # Without the middleware, start the scheduler the ordinary way, in the lifespan of each worker.
    extra_source = (
        "import contextlib\napp = FastAPI(lifespan=contextlib.asynccontextmanager(schedule))"
        "\napp.in_use = contextlib.nullcontext"  # a lifespan gets the application, not a shard
    )
    await service.run_recipe("APScheduler", has_middleware=False, extra_source=extra_source)
    await until(lambda: len(set(pids_of_job_runs(service))) == 3)


async def test_one_shard_calls_another(service):
    await service.run_recipe("One shard calls another")
    greeters, recipient = list("abcdefgh"), "é ?"  # this name needs URL escaping
    async with aiohttp.ClientSession(service.url, raise_for_status=True) as http:
        # Each user is a shard. A greeting responds with all who have greeted the recipient so far.
        for count, name in enumerate(greeters, start=1):
            async with http.post(f"/users/{name}/greet", params={"to": recipient}) as response:
                assert await response.json() == greeters[:count]
    # The shards are on several workers, so some of those calls crossed processes.
    shards = [await service.operator.shard("mail", name) for name in [*greeters, recipient]]
    assert len({shard.executor for shard in shards}) > 1


async def test_langgraph_threads_survive_a_scale_out_and_a_killed_worker(service):
    await service.run_recipe("LangGraph")
    threads, turns = list("abcdefgh"), 0

    async def chat(thread):
        async with http.post("/chat", json={"thread_id": thread, "text": "Hello"}) as response:
            return int((await response.json()).split()[3])

    async def take_two_turns_at_once():
        nonlocal turns
        for thread in threads:
            read = await asyncio.gather(chat(thread), chat(thread))
            assert sorted(read) == [2 * turns + 1, 2 * turns + 3]  # two messages per earlier turn
        turns += 2

    async with aiohttp.ClientSession(
        service.url, raise_for_status=True, connector=aiohttp.TCPConnector(force_close=True)
    ) as http:
        await take_two_turns_at_once()
        await service.add_worker()
        await service.move_to_another_worker("a")  # to the new worker
        await take_two_turns_at_once()
        assert (await service.operator.shard("agent", "a")).executor.endswith("-3")
        await service.kill_worker("w3")
        await take_two_turns_at_once()


async def test_langgraph_keeps_each_answered_turn_through_a_drain_a_kill_and_an_outage(site):
    servers = Servers(site, "docs/web/recipes.md", "## LangGraph")
    await site.open("agent")
    ledger = await site.live_through_faults(
        ["agent"],
        servers.start,
        lambda number: servers.write("POST", "/chat", {"thread_id": KEY, "text": str(number)}),
    )
    messages = site.saved()
    assert [one["type"] for one in messages] == ["human", "ai"] * (len(messages) // 2)
    ledger.check_items(one["data"]["content"] for one in messages[::2])


SLOW_WORK = """
import asyncio, logging, time

def work_in_thread():
    logging.warning("work began")
    time.sleep(12)
    logging.warning("work ended")

async def work():
    logging.warning("work began")
    await asyncio.sleep(12)
    logging.warning("work ended")
"""
REPORT = 'logging.warning("report from %d", os.getpid())'


@pytest.mark.parametrize(
    ("title", "edits", "path"),
    [
        ("APScheduler", {REPORT: "await work()"}, "/"),
        ("APScheduler", {REPORT: "work_in_thread()", "async def report": "def report"}, "/"),
        (JOB, {"asyncio.sleep(1, result=number**2)": "work()"}, "/report?number=1"),
        ("LangGraph", {"# call your model here": "\n    await work()"}, "/chat"),
    ],
)
async def test_a_drain_ends_only_after_slow_work(service, title, edits, path):
    source = read_recipe(title)
    for old, new in edits.items():
        source = source.replace(old, new)
    namespace = re.search(r'namespace="(\w+)"', source)[1]
    await service.run_source(SLOW_WORK + source, worker_count=1)
    (owner,) = await service.operator.executors(namespace)
    async with aiohttp.ClientSession(service.url) as http:
        request = asyncio.create_task(http.post(path, json={"thread_id": "a", "text": "Hello"}))
        await service.servers.wait_for_log("w0", "work began")
        await service.add_worker()
        drain = await service.operator.drain_executor(namespace, owner.executor, reason="test")
        await service.operator.wait_drained(namespace, drain.id)
        log = service.servers.read_log("w0")
        assert log.count("work began") == log.count("work ended")
        (await request).close()
