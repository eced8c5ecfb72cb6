"""The examples of docs/web/web.md for FastAPI, Django and Flask, under real web servers.

Each example counts requests per key. `/count/KEY` returns the count and, as "worker", the PID of
the worker process. The Flask example ships with the kit, and has `/counters/KEY` instead.

`servers` starts and stops web server processes by name, in `servers.folder`, and `dev_node` is an
operator client of their coordinator node. `write_examples` saves a page's code blocks as files.
"""

import asyncio
import functools
import os
import re
import signal
import textwrap

import pytest

from shard_coordinator import Operator
from tests.asgi.examples import read_saved_counts, write_examples
from tests.docs.pages import ROOT
from tests.ports import free_port
from tests.rig.web_servers import Servers, wait_for_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


@pytest.mark.usefixtures("dev_node")
async def test_django_forwards_to_the_owner_and_takes_over_when_it_exits(servers: Servers, http):
    write_examples("docs/web/web.md", servers.folder)
    (servers.folder / "settings.py").write_text(
        'SECRET_KEY = "test"\nROOT_URLCONF = "urls"\nALLOWED_HOSTS = ["127.0.0.1"]\n'
    )
    responses = []
    for name in "ab":  # "b" has to forward
        app = "asgi:application"
        await servers.start_uvicorn(name, free_port(), app, DJANGO_SETTINGS_MODULE="settings")
        for method in ("GET", "POST"):
            async with http.request(method, f"{servers.urls[name]}/count/x", data="b") as response:
                responses.append(await response.json())
    owner = servers.processes.running["a"].pid
    assert responses == [{"count": count, "worker": owner} for count in (1, 2, 3, 4)]
    await servers.stop("a")
    async with http.get(f"{servers.urls['b']}/count/x") as response:
        # The Django example saves nothing, so the new owner counts from 1.
        assert await response.json() == {"count": 1, "worker": servers.processes.running["b"].pid}
    assert "Traceback" not in servers.read_log("a") + servers.read_log("b")


async def test_flask_under_gunicorn_routes_to_the_owner_and_survives_a_workers_exit(
    servers: Servers, dev_node: Operator, http
):
    port = free_port()
    settings = "python:shard_coordinator.examples.flask_counters"
    argv = ["gunicorn", "-c", settings, "--workers=2", f"--bind=127.0.0.1:{port}"]
    await servers.start("web", port, *argv, HOME=str(servers.folder))
    await wait_for_port(port)

    async def increment(key):
        """Return the key's count and the name of the executor that owns it."""
        async with http.post(f"{servers.urls['web']}/counters/{key}") as response:
            assert response.status == 200
            count, owner = (await response.text()).split()
            return int(count), owner

    async def list_executors():
        return {view.executor for view in await dev_node.executors("counters")}

    async def has_two_workers():
        return len(await list_executors()) == 2

    async def has_arrived(key, executor):
        shard = await dev_node.shard("counters", key)
        return shard.executor == executor and shard.next is None  # no handoff is in progress

    await increment("first")
    await until(has_two_workers, within_s=60)
    # Pin a key to each worker. All requests for the key must run there.
    executor_by_key = dict(zip(["x", "y"], await list_executors(), strict=True))
    for key, executor in executor_by_key.items():
        await dev_node.declare_shards("counters", [key])
        await dev_node.pin_shard("counters", key, executor, reason="test")
        await until(functools.partial(has_arrived, key, executor))
        results = await asyncio.gather(*(increment(key) for _ in range(40)))
        assert sorted(results) == [(count, executor) for count in range(1, 41)]
        await dev_node.unpin_shard("counters", key)

    servers.processes.send_signal("web", signal.SIGTTOU)  # gunicorn stops one worker
    await servers.wait_for_log("web", "Worker exiting")
    # Requests keep succeeding during the exit, and then all run on the remaining worker.
    while await has_two_workers():
        await asyncio.gather(increment("x"), increment("y"))
    results = await asyncio.gather(increment("x"), increment("y"))
    assert {owner for _, owner in results} == await list_executors()

    await servers.stop("web")
    assert await list_executors() == set()
    assert "Traceback" not in servers.read_log("web")


@pytest.mark.usefixtures("dev_node")
async def test_the_first_service_survives_a_crash(servers: Servers, http):
    write_examples("docs/web/web.md", servers.folder)
    await servers.start_uvicorn("a", free_port(), "app:app", workers=2)

    async def increment():
        async with http.post(f"{servers.urls['a']}/count/x") as response:
            return await response.json()

    owner_pid = (await increment())["worker"]
    await until(lambda: read_saved_counts(servers.folder) == {"x": 1})
    os.kill(owner_pid, signal.SIGKILL)
    # The two original workers have logged this, and the third is the replacement.
    await servers.wait_for_log("a", "Application startup complete", count=3)
    assert (await increment())["count"] == 2
    await servers.stop("a")
    assert read_saved_counts(servers.folder) == {"x": 2}


SLOW_HANDLE = """
import asyncio, logging

async def handle(message):
    logging.warning("began %s", message["id"])
    await asyncio.sleep(float(message["text"]))
"""


@pytest.mark.parametrize(("is_protected", "seconds"), [(False, "1.2"), (True, "11")])
async def test_the_chat_finishes_its_message_and_its_disconnect_in_a_drain(
    servers: Servers, dev_node: Operator, http, is_protected, seconds
):
    section = (ROOT / "docs/web/web.md").read_text().partition("## WebSockets")[2]
    source, protected = re.findall(r"(?s)```python\n(.*?)```", section)[:2]
    step = textwrap.indent(protected if is_protected else "await handle(message)\n", " " * 12)
    rest = re.findall(r"(?s)receive_json\(\)\n(.*?)    except", source)[0]
    # After 8 s, a stop waits only for the block, so the save and the response belong in it.
    source = source.replace(rest, step + textwrap.indent(rest, "    " if is_protected else ""))
    (servers.folder / "chat.py").write_text(source + SLOW_HANDLE)
    await servers.start_uvicorn("a", free_port(), "chat:app", SHARDCTL_WORKER_NAME="a")
    async with http.ws_connect(f"{servers.urls['a']}/rooms/x?user=ann") as socket:
        await servers.start_uvicorn("b", free_port(), "chat:app", SHARDCTL_WORKER_NAME="b")
        for number in range(10):
            await socket.send_json({"id": str(number), "text": seconds})
        await servers.wait_for_log("a", "began 0")
        await dev_node.drain_executor("chat", "a-0", reason="test")
        answered = [message.json()["id"] async for message in socket]
        assert socket.close_code == 1012
    assert answered == re.findall(r"began (\d)", servers.read_log("a"))
    assert (len(answered) < 10) if is_protected else answered
    async with http.ws_connect(f"{servers.urls['b']}/rooms/x?user=bob") as socket:
        await socket.send_json({"id": "last", "text": "0"})
        assert await socket.receive_json() == {"id": "last", "users": ["bob"]}
    assert "Traceback" not in servers.read_log("a")


GAME = """
async def game(_shard):
    async def play():
        while True:
            await broadcast(members, "tick")
            await asyncio.sleep(0.02)

    members = []
    loop = asyncio.create_task(play())
    yield members
    loop.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await loop
    logging.warning("game saved")


app = FastAPI()
app.add_middleware(ShardMiddleware, namespace="chat", key="/games/{key}", state=game)


@app.websocket("/games/{key}")
async def listen(socket: WebSocket):
    await socket.accept()
    socket.state.shard_state.append(socket)
    await asyncio.Event().wait()
"""


@pytest.mark.parametrize("server", ["hypercorn --bind=127.0.0.1:", "uvicorn --port="])
async def test_a_game_loop_that_uses_the_broadcast_saves_in_a_drain(
    servers: Servers, dev_node: Operator, http, server
):
    section = (ROOT / "docs/web/web.md").read_text().partition("### Broadcasts")[2]
    source = re.findall(r"(?s)```python\n(.*?)```", section)[0]
    imports = (
        "import asyncio, logging\nfrom fastapi import FastAPI, WebSocket\n"
        "from shard_coordinator.asgi import ShardMiddleware\n"
    )
    (servers.folder / "game.py").write_text(imports + source + GAME)
    port = free_port()
    await servers.start("a", port, *f"{server}{port} game:app".split(), SHARDCTL_WORKER_NAME="a")
    await wait_for_port(port)
    async with http.ws_connect(f"{servers.urls['a']}/games/x") as socket:
        assert await socket.receive_str() == "tick"
        await dev_node.drain_shard("chat", "x", reason="test")
        assert {message.data async for message in socket} <= {"tick"}
    await servers.wait_for_log("a", "game saved")
