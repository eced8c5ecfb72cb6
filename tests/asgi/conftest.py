"""Fixtures of the ASGI middleware tests.

`workers` runs web workers and a coordinator node in the test's process. `servers` runs web servers
as separate processes.

A *web worker* is one instance of an application behind the middleware, and is an executor.
"""

import tempfile

import aiohttp
import pytest

from shard_coordinator import Operator
from shard_coordinator.asgi import middleware
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE, InProcessCluster
from tests.ports import free_port_pair
from tests.rig.web_servers import Servers, run_servers


@pytest.fixture(autouse=True)
def own_worker_numbers(tmp_path_factory, monkeypatch):
    """Give each test its own temporary folder, so that its workers are numbered from 0.

    A worker claims the number in its executor name by locking a file in that folder.
    """
    folder = str(tmp_path_factory.mktemp("t"))
    monkeypatch.setattr(tempfile, "tempdir", folder)
    monkeypatch.setenv("TMPDIR", folder)


@pytest.fixture
async def workers(monkeypatch):
    """A running node, on which the test can start web workers."""
    cluster = InProcessCluster(node_count=1)
    await cluster.start()
    async with Operator(cluster.endpoints) as operator, aiohttp.ClientSession() as http:
        # `release_timeout_s` is how long a worker may take to stop a shard.
        policy = {"lease_ttl_s": 10.0, "handoff": {"release_timeout_s": 30.0}}
        await operator.change_policy(NAMESPACE, policy)
        workers = WebWorkers(cluster, operator, http)
        # This lets tests reach the internal `Worker` object of each middleware.
        monkeypatch.setattr(middleware, "Worker", workers.create_worker)
        yield workers
    await workers.stop_all()
    await cluster.stop()


@pytest.fixture
async def servers(tmp_path):
    """Starts web servers as processes, and prints their logs after the test."""
    async with run_servers(tmp_path) as servers:
        yield servers
        for name in servers.urls:
            print(f"--- {name}\n{servers.read_log(name)}")  # noqa: T201 - shown if the test fails


@pytest.fixture
async def dev_node(servers: Servers):
    """Start a single node, which `servers` then use, and yield an operator client for it."""
    await servers.start_dev_node(free_port_pair())
    async with Operator(servers.endpoints, timeout_s=60) as operator:
        yield operator


@pytest.fixture
async def http():
    """A client that opens a connection for each request, so that all workers of a port get some."""
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
        yield session
