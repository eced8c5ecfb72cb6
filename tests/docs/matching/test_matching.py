"""The manual's task lists lose nothing and balance. `pytest -s` shows the producers' pauses."""

import asyncio
import tempfile

import pytest

from shard_coordinator import Operator
from shard_coordinator.testing import LocalCluster, virtual_time
from tests.asgi.workers import ServerWithoutSignals
from tests.docs.matching import hosts
from tests.docs.matching.scene import NAMESPACE, Scene, task_load
from tests.rig.nodes import running_nodes
from tests.rig.web_servers import run_servers, wait_for_port

pytestmark = [pytest.mark.parametrize("version", ["kit", "middleware"]), pytest.mark.timeout(1500)]


class VirtualSite:
    every_s = 4.0

    def __init__(self, version, cluster):
        self.version, self.cluster, self.running = version, cluster, {}

    async def start(self, name, port):
        should_stop = asyncio.Event()
        self.running[name] = should_stop, asyncio.create_task(self.serve(name, port, should_stop))
        await wait_for_port(port)

    async def serve(self, name, port, should_stop):
        if self.version == "kit":
            async with hosts.kit_host(name, port):
                await should_stop.wait()
            return
        server = ServerWithoutSignals(hosts.middleware_config(name, port, task_load(self.every_s)))
        serving = asyncio.create_task(server.serve())
        await should_stop.wait()
        server.should_exit = True
        await serving

    async def stop(self, name):
        should_stop, task = self.running.pop(name)
        should_stop.set()
        await task

    async def kill_leader(self):
        self.cluster.down()
        await asyncio.sleep(2)
        self.cluster.up()


class RealSite:
    every_s = 0.5

    def __init__(self, version, nodes, servers):
        self.version, self.nodes, self.servers, self.stop = version, nodes, servers, servers.stop

    async def start(self, name, port):
        arguments = self.version, name, str(port), str(task_load(self.every_s))
        await self.servers.start(name, port, hosts.__name__, *arguments)
        await wait_for_port(port)

    async def kill_leader(self):
        await self.nodes.kill(await self.nodes.wait_for_leader())


async def play(site, endpoints, seed):
    async with Operator(endpoints) as operator:
        await operator.create_namespace(NAMESPACE)
    scene = Scene(site, seed, site.every_s)
    try:
        await scene.play(endpoints)
    finally:
        print("", *scene.report, f"{len(scene.accepted)} tasks", sep="\n")  # noqa: T201


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=pytest.mark.slow if seed else pytest.mark.long) for seed in range(3)],
)
async def test_in_virtual_time(version, seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(virtual_time, "SOCKET_PATIENCE_S", 0.0)  # both ends are in this thread
    async with LocalCluster(seed=seed, time_limit_s=7200) as cluster:
        monkeypatch.setenv("SHARDCTL_ENDPOINTS", cluster.url)
        site = VirtualSite(version, cluster)
        try:
            await play(site, cluster.endpoints, seed)
        finally:
            await asyncio.gather(*map(site.stop, [*site.running]))


@pytest.mark.slow
async def test_with_real_processes(version, tmp_path):
    async with running_nodes(tmp_path) as nodes, run_servers(tmp_path) as servers:
        servers.endpoints = ",".join(nodes.urls)
        await play(RealSite(version, nodes, servers), nodes.urls, seed=0)
