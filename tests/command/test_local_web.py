"""Web workers that use the endpoint `local://` lose no state when they lose its node.

The node keeps its Unix socket, journal, log and `pid` file in one folder per user and machine. The
`shard_node` fixture gives each test its own `folder` and makes `local://` the endpoint, so
`Operator()` needs no arguments.

Two workers run `tests/asgi/counters.py`. Its route `/k/KEY/count` increments and returns a counter
in memory, which is saved to the application's journal when the shard stops.
"""

import asyncio
import contextlib
import os
import shutil
import signal

import aiohttp
import pytest

from shard_coordinator import Operator, errors
from tests.asgi.counters import read_journal
from tests.command.local_node import (
    WAIT_S,
    has_tcp_socket,
    is_running,
    read_node_pid,
)
from tests.ports import free_port
from tests.rig.web_servers import run_servers, wait_for_port
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("shard_node")


UVICORN = "uvicorn --factory tests.asgi.counters:create_app --workers=2 --port={port}"
GUNICORN = "gunicorn tests.asgi.counters:create_app() -k asgi --preload -w 2 -b 127.0.0.1:{port}"
TRAFFIC_S = 15  # longer than a lease, and than a new node's claim window


def kill_node(folder):
    os.kill(read_node_pid(folder), signal.SIGKILL)


async def have_both_workers_joined():
    with contextlib.suppress(errors.NotFound):
        async with Operator(timeout_s=WAIT_S) as operator:
            return len(await operator.executors("counts")) == 2


@pytest.mark.parametrize(
    ("command", "end_node"),
    [
        pytest.param(UVICORN, shutil.rmtree, marks=pytest.mark.slow, id="deleted"),
        pytest.param(GUNICORN, kill_node, marks=pytest.mark.long, id="killed"),
    ],
)
async def test_web_workers_lose_no_state_when_their_node_is_killed_or_its_folder_deleted(
    folder, tmp_path, command, end_node
):
    (tmp_path / "journal").touch()  # where the application saves; not the node's journal
    port, counts = free_port(), dict.fromkeys("abcd", 0)
    connector = aiohttp.TCPConnector(force_close=True)
    async with run_servers(tmp_path) as servers, aiohttp.ClientSession(connector=connector) as http:
        servers.endpoints = "local://"
        variables = {"NAMESPACE": "counts", "SHARDCTL_LOCAL_DIR": str(folder)}
        await servers.start("web", port, *command.format(port=port).split(), **variables)

        async def increment_all():
            for key in counts:
                async with http.get(f"{servers.urls['web']}/k/{key}/count") as response:
                    counts[key] += 1
                    assert (response.status, await response.text()) == (200, str(counts[key]))

        await until((folder / "api.sock").exists, within_s=WAIT_S)  # a worker starts the node
        await until(have_both_workers_joined, within_s=WAIT_S)
        await wait_for_port(port)  # a worker joins before it listens
        await increment_all()
        first_node_pid = read_node_pid(folder)
        # The node is detached from the web server: it has its own session and none of its sockets.
        assert os.getsid(first_node_pid) != os.getsid(servers.processes.running["web"].pid)
        assert not has_tcp_socket(first_node_pid)

        end_node(folder)
        # A request for a new key needs a node, and must succeed once a worker has started one.
        # Meanwhile the existing keys keep counting without a gap.
        new_key = asyncio.ensure_future(http.get(f"{servers.urls['web']}/k/new/count"))
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TRAFFIC_S
        while loop.time() < deadline:
            await increment_all()
            await asyncio.sleep(0.05)
        async with await new_key as response:
            assert response.status == 200
        second_node_pid = read_node_pid(folder)
        assert second_node_pid != first_node_pid

        # The node and the web server are stopped together. Every count must still be saved.
        os.kill(second_node_pid, signal.SIGTERM)  # as a service manager does
        await servers.stop("web")
        saved = {row.key: row.count for row in read_journal(tmp_path) if row.action == "save"}
        assert saved == counts | {"new": 1}
        # Both workers could also tell the node that they left.
        assert "deregister_failed" not in servers.read_log("web")
        await until(lambda: not is_running(second_node_pid))
        assert not (folder / "pid").exists()  # nothing started another
