"""Failover after a web worker that uses the ASGI middleware is killed.

Each worker holds a file lock on its executor name, which the kernel releases when the process dies.
A *sibling* (another worker on the machine) or a replacement takes that as proof of the exit. The
lease outlasts the tests, so only the lock can explain a failover.

The `servers` fixture runs web servers as separate processes in `servers.folder`, and
`servers.urls` has their URLs by name. `operator` starts a single coordinator node and is a
client of it. `http` opens a new connection for each request.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import sys

import pytest

from shard_coordinator import Operator
from tests.asgi import test_servers
from tests.ports import free_port, free_ports
from tests.rig.nodes import Nodes
from tests.rig.web_servers import wait_for_port
from tests.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(240),
    pytest.mark.skipif(sys.platform != "linux", reason="needs the kernel's boot ID"),
]

http, operator = test_servers.http, test_servers.operator

# Responds with its process ID, and creates the file `<key>-in-<pid>` when a shard starts. The shard
# "job" runs without any request. A request for the key "fork" leaves a child process behind, which
# must not keep the lock. With STICKY set, requests go to the worker that began their session.
APP = """
import os, pathlib, time
from fastapi import FastAPI, Response
from shard_coordinator.asgi import ShardMiddleware, Sticky

def state(shard):
    pathlib.Path(f"{shard.key}-in-{os.getpid()}").touch()
    yield

app = FastAPI()
key = Sticky(header="x-session") if "STICKY" in os.environ else "/k/{key}"
app.add_middleware(
    ShardMiddleware, namespace="crashes", key=key, state=state, always=["job"], timeout_s=120
)

@app.get("/k/{key}")
async def owner(key: str, response: Response):
    if key == "fork":
        has_started, started = os.pipe()
        if os.fork() == 0:
            os.write(started, b"!")
            time.sleep(240)
            os._exit(0)
        os.read(has_started, 1)
    response.headers["x-session"] = "id"
    return os.getpid()
"""


async def create_app_and_namespace(servers, operator):
    """Write the application and create its namespace, with a lease of 300 s.

    The lease starts short, because a new namespace assigns nothing for one lease.
    """
    (servers.folder / "app.py").write_text(APP)
    policy = {"lease_ttl_s": 2, "heartbeat_interval_s": 0.5, "initial_hold_s": 0}
    await operator.create_namespace("crashes", kind="open", policy=policy)

    async def has_recovered():
        return not (await operator.namespace("crashes")).recovering

    await until(has_recovered, within_s=60)
    await operator.change_policy("crashes", {"lease_ttl_s": 300})


async def get_pid_and_session(http, url, **headers):
    """Return the serving process's ID and the session ID. Retries the 502 that a crash causes."""
    while True:
        async with http.get(url, headers=headers) as response:
            if response.status != 502:
                assert response.status == 200
                return await response.json(), response.headers["x-session"]


async def test_a_sibling_takes_over_from_a_killed_worker_but_not_from_a_frozen_one(
    servers, http, monkeypatch
):
    # Run a cluster of node processes, so that its leader can be killed.
    monkeypatch.setattr("coordinator.demo.nodes.free_ports", free_ports)
    nodes = Nodes(servers.folder, servers.processes)
    servers.endpoints = ",".join(nodes.urls)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close_connections)
        operator = await stack.enter_async_context(Operator(nodes.urls, timeout_s=60))
        await nodes.start_all()
        await create_app_and_namespace(servers, operator)

        # Worker a owns the shards "fork" and "job" before its sibling b starts.
        await servers.start_uvicorn("a", free_port(), "app:app")
        owner_pid, _ = await get_pid_and_session(http, f"{servers.urls['a']}/k/fork")
        await until((servers.folder / f"job-in-{owner_pid}").exists)
        await servers.start_uvicorn("b", free_port(), "app:app")
        sibling_pid = servers.processes.running["b"].pid

        os.kill(owner_pid, signal.SIGSTOP)
        waiting = asyncio.create_task(get_pid_and_session(http, f"{servers.urls['b']}/k/fork"))
        done, _ = await asyncio.wait({waiting}, timeout=2)
        assert not done  # a frozen process still holds its lock

        os.kill(owner_pid, signal.SIGKILL)
        # The failover must also survive an election.
        await nodes.kill(await nodes.wait_for_leader())

        # The sibling serves the waiting request, and starts "job" without any request.
        assert (await waiting)[0] == sibling_pid
        await until((servers.folder / f"job-in-{sibling_pid}").exists)
        assert len(await operator.executors("crashes")) == 1


async def test_a_new_worker_does_not_take_a_live_workers_name_after_the_lock_folder_was_deleted(
    servers, operator
):
    await create_app_and_namespace(servers, operator)
    await servers.start_uvicorn("a", free_port(), "app:app")
    (folder,) = servers.folder.glob("shard-coordinator-*")
    files = set(folder.iterdir())
    folder.rename(folder.with_name("deleted"))  # all at once, as the worker restores its files
    shutil.rmtree(folder.with_name("deleted"))
    await until(lambda: folder.exists() and set(folder.iterdir()) == files)
    await servers.start_uvicorn("b", free_port(), "app:app")
    numbers = [row.executor[-2:] for row in await operator.executors("crashes")]
    assert sorted(numbers) == ["-0", "-1"]
    assert "worker_name_taken" not in servers.read_log("a")


async def test_a_replacement_takes_the_name_and_shards_while_a_child_of_the_killed_worker_lives(
    servers, operator, http
):
    await create_app_and_namespace(servers, operator)
    port = free_port()
    argv = ["gunicorn", "--preload", "-k", "uvicorn.workers.UvicornWorker", "--timeout=120"]
    argv.append("--no-control-socket")
    await servers.start("web", port, *argv, f"--bind=127.0.0.1:{port}", "app:app")
    await wait_for_port(port)
    owner_pid, _ = await get_pid_and_session(http, f"{servers.urls['web']}/k/fork")
    before = await operator.shard("crashes", "fork")
    os.kill(owner_pid, signal.SIGKILL)
    # The second such line comes from gunicorn's replacement worker.
    await servers.wait_for_log("web", "Application startup complete", count=2)
    assert (await get_pid_and_session(http, f"{servers.urls['web']}/k/fork"))[0] != owner_pid
    assert (await operator.shard("crashes", "fork")).executor == before.executor


async def test_a_session_of_a_killed_worker_is_no_longer_routed_to_it(servers, operator, http):
    await create_app_and_namespace(servers, operator)
    await servers.start_uvicorn("a", free_port(), "app:app", STICKY="1")
    owner_pid, session = await get_pid_and_session(http, f"{servers.urls['a']}/k/x")
    await servers.start_uvicorn("b", free_port(), "app:app", STICKY="1")
    url, headers = f"{servers.urls['b']}/k/x", {"x-session": session}
    assert await get_pid_and_session(http, url, **headers) == (owner_pid, session)
    os.kill(owner_pid, signal.SIGKILL)
    serving_pid, _ = await get_pid_and_session(http, url, **headers)
    assert serving_pid == servers.processes.running["b"].pid
