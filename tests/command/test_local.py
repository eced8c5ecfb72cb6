"""The endpoint `local://`: one private node, which its clients start and which ends when unused.

The node keeps its Unix socket, journal, log and `pid` file in one folder per user and machine. The
`shard_node` fixture gives each test its own `folder` and makes `local://` the endpoint, so
`Operator()` needs no arguments. `fetch_cluster_id` starts the node if none is running. A
namespace's `recovering` field is true during its claim window.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys

import pytest
from aiohttp import web

import coordinator.command.local  # noqa: F401 - tests.planted checks which copy the node runs
from shard_coordinator import Executor, Operator, errors
from shard_coordinator.network.local import local_node
from shard_coordinator.network.local.local_node import LocalTransport
from tests.client.callback_log import noop
from tests.command.local_node import (
    WAIT_S,
    fetch_cluster_id,
    is_running,
    read_node_pid,
)
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("shard_node")


@pytest.mark.long
async def test_twenty_processes_get_one_node(folder):
    # The program forks 19 children. All 20 processes then print the ID of the cluster they reach.
    program = """
import asyncio, os
from shard_coordinator import Operator

async def main():
    async with Operator(timeout_s=90) as operator:
        os.write(1, f"{(await operator.cluster()).cluster_id}\\n".encode())

for _ in range(19):
    if not os.fork():
        break
asyncio.run(main())
"""
    argv = [sys.executable, "-c", program]
    result = await asyncio.to_thread(subprocess.run, argv, capture_output=True, text=True)
    assert result.stdout.split() == [await fetch_cluster_id()] * 20, result.stderr
    # No attempt to start a second node logged an error.
    assert (folder / "node.log").read_text() == ""
    # The node exits when its folder is deleted.
    pid = read_node_pid(folder)
    shutil.rmtree(folder)
    await until(lambda: not is_running(pid))


@pytest.mark.long
async def test_a_node_that_cannot_start_reports_why(folder):
    (folder / "journal").write_text("not a folder")
    transport = LocalTransport()
    with pytest.raises(errors.Unreachable, match=r"cannot start.*journal.*node\.log"):
        await transport.start(WAIT_S)


@pytest.mark.long
async def test_a_deleted_folder_gives_no_second_owner_while_the_first_is_paused(folder):
    program = """
import asyncio
from shard_coordinator import Executor

async def main():
    start = lambda shard: print(shard.key, flush=True)
    async with Executor(namespace="jobs", name="a", on_start=start, on_stop=lambda _: None):
        await asyncio.sleep(180)

asyncio.run(main())
"""
    async with Operator(timeout_s=WAIT_S) as operator:
        await operator.declare_shards("jobs", ["acme"])
    first = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, stdout=subprocess.PIPE
    )
    try:
        assert await first.stdout.readline() == b"acme\n"
        # The owner is paused with a valid lease. Deleting the folder ends its node, and the second
        # executor starts a new one.
        first.send_signal(signal.SIGSTOP)
        shutil.rmtree(folder)
        started = []
        second = Executor(namespace="jobs", name="b", on_start=started.append, on_stop=noop)
        async with second, Operator() as operator:
            # The new node has no journal, so it waits out the paused executor's lease.
            assert (await operator.namespace("jobs")).recovering
            assert not started
    finally:
        first.kill()
        await first.wait()


@pytest.mark.long
async def test_a_node_does_not_trust_its_journal_while_an_earlier_client_is_alive(folder):
    """The journal could be an old copy, which lacks that client's lease."""
    async with Operator(timeout_s=WAIT_S) as operator:
        await operator.declare_shards("jobs", ["acme"])
        await operator.change_policy("jobs", {"lease_ttl_s": 600})  # the hold outlasts the test
        pid = read_node_pid(folder)
        os.kill(pid, signal.SIGKILL)
        await until(lambda: not is_running(pid))
        assert "restart" in [hold.kind for hold in await operator.holds()]


async def test_a_client_leaves_a_node_whose_socket_was_replaced(folder, monkeypatch):
    """That node could otherwise renew leases beside its successor."""
    monkeypatch.chdir(folder)  # a socket's path must be short

    async def stand_in(name, resources):
        async def respond(_):
            return web.Response(text=name)

        runner = web.ServerRunner(web.Server(respond))
        await runner.setup()
        resources.push_async_callback(runner.cleanup)
        await web.UnixSite(runner, name).start()
        (folder / name).replace(folder / "api.sock")

    async with contextlib.AsyncExitStack() as resources:
        transport = LocalTransport()
        resources.push_async_callback(transport.close)
        for name in ("first", "second"):
            await stand_in(name, resources)
            options = {"headers": {}, "body": None, "timeout_s": WAIT_S}
            assert (await transport.request("GET", "local:///", **options)).body == name.encode()


@pytest.mark.long
async def test_an_unused_node_ends_and_its_successor_has_its_state(folder, monkeypatch):
    # `_PROGRAM` is the Python code that a client runs to start the node. Make that node exit after
    # 2 s without clients.
    program = (
        "import coordinator.command.local as node; node.UNUSED_S = 2.0\n" + local_node._PROGRAM
    )
    monkeypatch.setattr(local_node, "_PROGRAM", program)
    cluster_id = await fetch_cluster_id()
    pid = read_node_pid(folder)
    await until(lambda: not is_running(pid))
    started = asyncio.Queue()
    async with (
        Operator(timeout_s=WAIT_S) as operator,
        Executor(namespace="jobs", name="a", on_start=started.put_nowait, on_stop=noop),
    ):
        assert (await operator.cluster()).cluster_id == cluster_id
        namespace = await operator.namespace("jobs")
        assert not namespace.recovering
        # The namespace got the local node's default policy, which never pauses failover.
        assert namespace.policy.mass_failure_hold_s == 0
        await operator.declare_shards("jobs", ["acme"])
        assert (await started.get()).key == "acme"
