"""Each recipe works through a scale-out, and fails without its added lines."""

import asyncio
import contextlib
import importlib.util
import re

import aiohttp
import pytest

from tests.waiting import until

LIBRARIES = ("mcp", "socketio", "gradio", "nicegui", "pycrdt", "apscheduler", "httpx_ws")
MISSING = [name for name in LIBRARIES if importlib.util.find_spec(name) is None]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(MISSING), reason=f"needs {MISSING}: run `make test-recipes`"),
    pytest.mark.filterwarnings("default"),  # the libraries' own
]

RELOADED_OR_CONNECTED = """performance.getEntriesByType("navigation")[0].type === "reload"
    ? "reloaded" : window.did_handshake"""
JOB, YJS = "A job that is polled by id", "Yjs with pycrdt-websocket"


async def check_counting(service, counters):
    """Each session counts on, also when a new worker receives some of its requests."""
    for number in range(1, 7):
        if number == 3:
            await service.add_worker()
        for count in counters:
            assert await count() == number


@contextlib.asynccontextmanager
async def mcp_counter(service):
    from mcp import Client

    async with Client(f"{service.url}/mcp", mode="legacy") as client:

        async def count():
            return (await client.call_tool("count")).structured_content["result"]

        yield count


async def test_mcp(service):
    await service.start("MCP")
    async with contextlib.AsyncExitStack() as stack:
        counters = [await stack.enter_async_context(mcp_counter(service)) for _ in range(24)]
        await check_counting(service, counters)
    for name in ("w0", "w1", "w2"):
        assert "Created new" in service.servers.log(name)


async def test_mcp_without_the_middleware(service):
    await service.start("MCP", has_middleware=False)
    with pytest.raises(ExceptionGroup) as raised:
        async with mcp_counter(service) as count:
            await check_counting(service, [count])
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


async def test_socketio(service):
    await service.start("Socket.IO")
    async with contextlib.AsyncExitStack() as stack:
        kinds = [["polling"], ["websocket"], ["polling", "websocket"]] * 3
        counters = [
            await stack.enter_async_context(socketio_counter(service, kind)) for kind in kinds
        ]
        await check_counting(service, counters)


async def test_socketio_without_the_middleware(service):
    import socketio

    await service.start("Socket.IO", has_middleware=False)
    with pytest.raises(socketio.exceptions.SocketIOError):
        async with socketio_counter(service, ["polling"]) as count:
            await count()
    assert "Invalid session" in "".join(map(service.servers.log, service.ports))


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
    total = page.get_by_label("Total")

    async def count():
        before = await total.input_value()

        async def changed():
            return (now := await total.input_value()) != before and now

        await page.get_by_role("button", name="Count").click()
        return float(await until(changed, within_s))

    return count


async def test_gradio(service, open_page):
    await service.start("Gradio")
    async with contextlib.AsyncExitStack() as stack:
        counters = [await stack.enter_async_context(gradio_counter(service)) for _ in range(3)]
        await check_counting(service, [*counters, page_counter(await open_page(service.url))])


async def test_gradio_without_the_middleware(service, open_page):
    await service.start("Gradio", has_middleware=False)
    with pytest.raises((AssertionError, TimeoutError)):
        await check_counting(service, [page_counter(await open_page(service.url), 5)])
    # The client cancels a job whose event stream the worker does not know.
    with pytest.raises((asyncio.CancelledError, AssertionError)):
        async with gradio_counter(service) as count:
            await check_counting(service, [count])


async def test_nicegui(service, open_page):
    await service.start("NiceGUI")
    pages = [await open_page(service.url) for _ in range(3)]
    for page in pages:
        await page.wait_for_function("window.did_handshake")
    await check_counting(service, list(map(page_counter, pages)))
    for page in pages:  # the new connection must find the page's state
        await page.evaluate("window.did_handshake = false; window.socket.io.engine.close()")
        await page.wait_for_function("window.did_handshake")
        assert await page_counter(page)() == 7


async def test_nicegui_without_the_middleware(service, open_page):
    await service.start("NiceGUI", has_middleware=False)
    for _ in range(20):  # one socket in three reaches its page's worker by chance
        page = await open_page(service.url)
        outcome = await page.wait_for_function(RELOADED_OR_CONNECTED)
        if await outcome.json_value() == "reloaded":  # the worker did not know the page
            return
    pytest.fail("no page was reloaded")


@contextlib.asynccontextmanager
async def editing(service, document):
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
    from pycrdt import Doc, Map

    return [Doc({"map": Map({str(number): number})}) for number in range(count)]


async def edit_together(service, documents, within_s=20):
    async with contextlib.AsyncExitStack() as stack:
        for document in documents:
            await stack.enter_async_context(editing(service, document))
        with contextlib.suppress(TimeoutError):
            await until(
                lambda: all(len(document["map"]) == len(documents) for document in documents),
                within_s,
            )
    return [len(document["map"]) for document in documents]


async def test_yjs(service):
    await service.start(YJS)
    documents = new_documents(5)
    assert await edit_together(service, documents[:3]) == [3] * 3
    await service.add_worker()
    async with aiohttp.ClientSession() as http, http.ws_connect(f"{service.url}/room") as socket:
        await service.move("room")
        async for _ in socket:
            pass
        assert socket.close_code == 1012
    assert await edit_together(service, documents) == [5] * 5


async def test_yjs_without_the_middleware(service):
    await service.start(YJS, has_middleware=False)
    assert await edit_together(service, new_documents(3), 1) == [1] * 3


async def start_job(http, number):
    async with http.post("/job", params={"number": number}) as response:
        return {"job-id": response.headers["job-id"]}


async def poll_job(http, job):
    async with http.get("/job", headers=job, raise_for_status=True) as response:
        return await response.json()


async def test_a_polled_job(service):
    await service.start(JOB)
    async with aiohttp.ClientSession(service.url) as http:
        jobs = {number: await start_job(http, number) for number in range(1, 10)}
        await service.add_worker()
        for number, job in [*jobs.items()] * 4:
            assert await until(lambda job=job: poll_job(http, job)) == number**2

        await service.servers.processes.kill("w0")
        del service.ports["w0"]
        polls = (poll_job(http, job) for job in jobs.values())
        results = await asyncio.gather(*polls, return_exceptions=True)
        lost = [result.status for result, n in zip(results, jobs, strict=True) if result != n**2]
        assert set(lost) == {404}
        assert len(lost) < len(jobs)


async def test_a_polled_job_without_the_middleware(service):
    await service.start(JOB, has_middleware=False)
    async with aiohttp.ClientSession(service.url) as http:
        with pytest.raises(aiohttp.ClientResponseError, match="404"):
            await poll_job(http, await start_job(http, 1))


def reports(service):
    return re.findall(r"report from (\d+)", "".join(map(service.servers.log, service.ports)))


async def test_apscheduler(service):
    await service.start("APScheduler")
    await until(lambda: len(reports(service)) >= 3, 60)
    (first,) = set(reports(service))
    await service.add_worker()
    await service.move("cron")
    await until(lambda: len(set(reports(service))) == 2, 60)
    before = reports(service)
    await until(lambda: len(reports(service)) >= len(before) + 3)
    assert set(reports(service)) == set(before)
    assert reports(service).count(first) == before.count(first)


async def test_apscheduler_without_the_middleware(service):
    ending = "import contextlib\napp = FastAPI(lifespan=contextlib.asynccontextmanager(schedule))"
    await service.start("APScheduler", has_middleware=False, ending=ending)
    await until(lambda: len(set(reports(service))) == 3)


async def test_one_shard_calls_another(service):
    await service.start("One shard calls another")
    names = [*"abcdefgh", "é ?"]
    async with aiohttp.ClientSession(service.url, raise_for_status=True) as http:
        for count, name in enumerate("abcdefgh", 1):
            async with http.post(f"/users/{name}/greet", params={"to": names[-1]}) as response:
                assert await response.json() == names[:count]
    assert len({(await service.operator.shard("mail", name)).executor for name in names}) > 1
