"""Failover after a web worker's crash, while nodes or web workers of a release are still running.

A worker's executor name is a base name and a number, such as "old-0". The worker holds a file lock
on that name, so a free lock proves that it has exited. A replacement worker can then take over the
name, or a sibling on the same machine can report the exit. Release 0.2.0 knows no such reports.
"""

import os
import signal

import pytest

from shard_coordinator import Operator
from tests.asgi import conftest as asgi
from tests.asgi.crashes import (
    PID_APP,
    create_namespace_with_long_lease,
    get_serving_pid,
    needs_linux,
)
from tests.asgi.workers import WebWorkers
from tests.compat.released_programs import (
    released_node_program,
    serving_worker,
    start_released_web_worker,
)
from tests.ports import free_port
from tests.rig.processes import Processes
from tests.rig.releases import releases_since
from tests.rig.web_servers import Servers
from tests.system.cluster import NodeProcesses

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), needs_linux]

# Fixtures of the ASGI tests. `own_worker_numbers` makes each test number its workers from 0, and
# `http` is an aiohttp session.
workers, servers, own_worker_numbers = asgi.workers, asgi.servers, asgi.own_worker_numbers
http = asgi.http


@pytest.fixture(scope="module", params=releases_since("0.2.0"))
def release_version(request):
    """Selects the release whose source the fixture `release_dir` unpacks."""
    return request.param


@pytest.mark.parametrize("release_version", ["0.2.0"], indirect=True)
async def test_an_older_node_fails_over_to_a_replacement_but_not_on_a_siblings_report(
    servers: Servers, http, release_dir
):
    """`servers` starts uvicorn processes, which answer `/k/KEY` with the PID of the key's owner."""
    program = released_node_program(release_dir)
    nodes = NodeProcesses(servers.folder, servers.processes, size=1, program=program)
    await nodes.start_all()
    await nodes.close_connections()  # closes only the test's connections; the node keeps running
    servers.endpoints = nodes.urls[0]
    async with Operator(nodes.urls, timeout_s=60) as operator:
        # The namespace "crashes" has a 300 s lease, so no failover here is due to an expiry.
        await create_namespace_with_long_lease(operator)
        await servers.start_uvicorn("a", free_port(), PID_APP)
        owner_pid = await get_serving_pid(http, f"{servers.urls['a']}/k/x")
        await servers.start_uvicorn("b", free_port(), PID_APP)
        os.kill(owner_pid, signal.SIGKILL)
        # The node refuses the report of sibling "b", so the dead executor stays registered.
        await servers.wait_for_log("b", "exit_not_reported")
        assert len(await operator.executors("crashes")) == 2
        # "c" takes over the name of the dead worker, and with it the key.
        await servers.start_uvicorn("c", free_port(), PID_APP)
        owner_pid = await get_serving_pid(http, f"{servers.urls['b']}/k/x")
        assert owner_pid == servers.processes.running["c"].pid


async def test_a_running_worker_of_the_release_is_not_taken_for_dead_by_a_new_sibling(
    workers: WebWorkers, processes: Processes, release_dir
):
    """`workers` runs a node, and in-process workers of the current code."""
    # The released worker has the base name "old", and owns the key "x".
    old_url = await start_released_web_worker(release_dir, workers, processes)
    # The server "new" runs a worker of the current code under the same base name.
    shared_base_name = "old"
    await workers.start("new", name=shared_base_name)
    new_worker = workers[shared_base_name]

    # The released worker still holds number 0, and the new one does not list it as exited.
    assert new_worker.name == f"{shared_base_name}-1"
    name_lock = new_worker.executor._components.lock
    assert name_lock.exited_siblings() == {}
    # The released worker still serves "x", whichever worker receives the request.
    assert await serving_worker(workers.http, workers.url("/k/x", via="new")) == "old"
    assert await serving_worker(workers.http, old_url) == "old"
