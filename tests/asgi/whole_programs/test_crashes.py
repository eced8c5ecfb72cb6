"""Failover after a web worker that uses the ASGI middleware is killed.

Each worker holds a file lock on its executor name, which the kernel releases when the process dies.
A *sibling* (another worker on the machine) or a replacement takes that as proof of the exit. The
lease outlasts the tests, so only the lock can explain a failover.

`servers` runs web servers as processes in `servers.folder`. Their application, `PID_APP`, responds
with its process ID, and creates the file `KEY-in-PID` when a shard starts. It always runs the shard
"job". A request for the key "fork" leaves a child process behind, which must not keep the lock.

`dev_node` is an operator client of a one-node cluster for those servers, and `http` is an HTTP
client. With `STICKY`, the application routes by the header `x-session` instead of by shard key.
"""

import asyncio
import contextlib
import os
import shutil
import signal

import pytest

from shard_coordinator import Operator
from tests.asgi.crashes import (
    NAMESPACE,
    PID_APP,
    create_namespace_with_long_lease,
    get_pid_and_session,
    get_serving_pid,
    needs_linux,
)
from tests.ports import free_port
from tests.rig.nodes import Nodes
from tests.rig.web_servers import Servers, wait_for_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240), needs_linux]


async def test_a_sibling_takes_over_from_a_killed_worker_but_not_from_a_frozen_one(
    servers: Servers, http
):
    # Run a cluster of node processes, so that its leader can be killed.
    nodes = Nodes(servers.folder, servers.processes)
    servers.endpoints = ",".join(nodes.urls)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close_connections)
        operator = await stack.enter_async_context(Operator(nodes.urls, timeout_s=60))
        await nodes.start_all()
        await create_namespace_with_long_lease(operator)

        # Worker a owns the shards "fork" and "job" before its sibling b starts.
        await servers.start_uvicorn("a", free_port(), PID_APP)
        owner_pid = await get_serving_pid(http, f"{servers.urls['a']}/k/fork")
        await until((servers.folder / f"job-in-{owner_pid}").exists)
        await servers.start_uvicorn("b", free_port(), PID_APP)
        sibling_pid = servers.processes.running["b"].pid

        os.kill(owner_pid, signal.SIGSTOP)
        waiting = asyncio.create_task(get_serving_pid(http, f"{servers.urls['b']}/k/fork"))
        done, _ = await asyncio.wait({waiting}, timeout=2)
        assert not done  # a frozen process still holds its lock

        os.kill(owner_pid, signal.SIGKILL)
        # The failover must also survive an election.
        await nodes.kill(await nodes.wait_for_leader())

        # The sibling serves the waiting request, and starts "job" without any request.
        assert await waiting == sibling_pid
        await until((servers.folder / f"job-in-{sibling_pid}").exists)
        assert len(await operator.executors(NAMESPACE)) == 1


async def test_a_new_worker_does_not_take_a_live_workers_name_after_the_lock_folder_was_deleted(
    servers: Servers, dev_node: Operator
):
    await create_namespace_with_long_lease(dev_node)
    await servers.start_uvicorn("a", free_port(), PID_APP)
    (lock_folder,) = servers.folder.glob("shard-coordinator-*")
    lock_files = set(lock_folder.iterdir())
    # The worker restores missing files, so a rename is needed to remove all of them at once.
    shutil.rmtree(lock_folder.rename(lock_folder.with_name("deleted")))
    await until(lambda: lock_folder.exists() and set(lock_folder.iterdir()) == lock_files)
    await servers.start_uvicorn("b", free_port(), PID_APP)
    names = [row.executor for row in await dev_node.executors(NAMESPACE)]
    assert sorted(name.rpartition("-")[2] for name in names) == ["0", "1"]  # the worker numbers
    assert "worker_name_taken" not in servers.read_log("a")


async def test_a_replacement_takes_the_name_and_shards_while_a_child_of_the_killed_worker_lives(
    servers: Servers, dev_node: Operator, http
):
    await create_namespace_with_long_lease(dev_node)
    port = free_port()
    argv = ["gunicorn", "--preload", "-k", "uvicorn.workers.UvicornWorker", "--timeout=120"]
    argv.append("--no-control-socket")
    await servers.start("web", port, *argv, f"--bind=127.0.0.1:{port}", PID_APP)
    await wait_for_port(port)
    owner_pid = await get_serving_pid(http, f"{servers.urls['web']}/k/fork")
    before = await dev_node.shard(NAMESPACE, "fork")
    os.kill(owner_pid, signal.SIGKILL)
    # The second such line comes from gunicorn's replacement worker.
    await servers.wait_for_log("web", "Application startup complete", count=2)
    assert await get_serving_pid(http, f"{servers.urls['web']}/k/fork") != owner_pid
    assert (await dev_node.shard(NAMESPACE, "fork")).executor == before.executor


async def test_a_session_of_a_killed_worker_is_no_longer_routed_to_it(
    servers: Servers, dev_node: Operator, http
):
    await create_namespace_with_long_lease(dev_node)
    await servers.start_uvicorn("a", free_port(), PID_APP, STICKY="1")
    owner_pid, session = await get_pid_and_session(http, f"{servers.urls['a']}/k/x")
    await servers.start_uvicorn("b", free_port(), PID_APP, STICKY="1")
    url, headers = f"{servers.urls['b']}/k/x", {"x-session": session}
    assert await get_pid_and_session(http, url, **headers) == (owner_pid, session)
    os.kill(owner_pid, signal.SIGKILL)
    serving_pid, _ = await get_pid_and_session(http, url, **headers)
    assert serving_pid == servers.processes.running["b"].pid
