"""The proof of a crash, while nodes or web workers of 0.2.0 are still running."""

import os
import signal

import pytest

from shard_coordinator import Operator
from tests.asgi import conftest as asgi
from tests.asgi import test_crashes as crashes
from tests.compat import test_web_workers as web
from tests.ports import free_port
from tests.rig.nodes import Nodes
from tests.rig.releases import module_arguments

pytestmark = [pytest.mark.slow, *crashes.pytestmark[1:]]

fleet, servers, own_worker_numbers = asgi.fleet, asgi.servers, asgi.own_worker_numbers
version, release, processes, old = web.version, web.release, web.processes, web.old
http = crashes.http


async def test_an_older_node_accepts_only_the_proof_of_the_replacement(servers, http, release):
    program = module_arguments(release, "tests.system.compacting")
    nodes = Nodes(servers.folder, servers.processes, 1, program=program)
    await nodes.start_all()
    await nodes.close()
    servers.endpoints = nodes.urls[0]
    async with Operator(nodes.urls, timeout_s=60) as operator:
        await crashes.prepare(servers, operator)
        await servers.start_uvicorn("a", free_port(), "app:app")
        owner, _ = await crashes.get(http, f"{servers.urls['a']}/k/x")
        await servers.start_uvicorn("b", free_port(), "app:app")
        os.kill(owner, signal.SIGKILL)
        await servers.wait_for_log("b", "exit_not_reported")
        assert len(await operator.executors("crashes")) == 2
        await servers.start_uvicorn("c", free_port(), "app:app")
        owner, _ = await crashes.get(http, f"{servers.urls['b']}/k/x")
        assert owner == servers.processes.running["c"].pid


async def test_an_older_sibling_keeps_its_number_and_its_keys(fleet, old):
    await fleet.start("new", name="old")
    worker = fleet.workers["new"] = fleet.workers["old"]
    assert worker.name == "old-1"
    assert worker.executor._components.lock.exited_siblings() == {}
    assert await web.owner_of(fleet.http, fleet.url("new", "/k/x")) == "old"
    assert await web.owner_of(fleet.http, old) == "old"
