"""Follows "Replace a CA" in docs/security.md with three real nodes and working executors.

The nodes read their files in `cluster` itself. The executors have a copy of their CA file.
"""

import asyncio
import contextlib
import shutil
import ssl
import time

import pytest

from shard_coordinator import Executor, Operator, TlsFiles
from tests.rig.deployed_nodes import DeployedNodes
from tests.rig.processes import Processes
from tests.system.doc_scripts import documented_script, run_script
from tests.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command"),
]


async def replace_cas(nodes, folder, clients_ca):
    """Run each step, and wait for the nodes' reloads, as an operator who copies files would."""

    def reloads():
        logs = [(folder / f"{name}.log").read_text() for name in nodes.names]
        return [log.count("certificates_read") for log in logs]

    async def run_step(containing):
        before = reloads()
        script = documented_script("security.md", "Rotate credentials", containing=containing)
        await run_script(script, folder)
        await until(lambda: all(map(int.__gt__, reloads(), before)))

    await run_step("tee -a")
    shutil.copy(nodes.ca_file, clients_ca)
    await run_step("cert renew")
    check = "shardctl --ca-file new-ca/ca/api-ca.pem cluster check --for-restart"
    await run_script(f"until {check}; do sleep 1; done", folder)
    await run_step("rm -r")
    shutil.copy(nodes.ca_file, clients_ca)


def trusted_serials(folder):
    files = folder.glob("cluster/*/*ca.pem")
    contexts = [ssl.create_default_context(cafile=file) for file in files]
    return {ca["serialNumber"] for context in contexts for ca in context.get_ca_certs()}


async def test_no_shard_stops_when_the_cas_are_replaced_twice(tmp_path, monkeypatch):
    started, stopped = [], []
    async with Processes(tmp_path) as processes, contextlib.AsyncExitStack() as stack:
        nodes = DeployedNodes(tmp_path, processes)
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()
        clients_ca = shutil.copy(nodes.ca_file, tmp_path)
        monkeypatch.setenv("SHARDCTL_ENDPOINTS", ",".join(nodes.urls))
        monkeypatch.setenv("SHARDCTL_CA_FILE", clients_ca)
        monkeypatch.setenv("SHARDCTL_TOKEN_FILE", nodes.token_file("operator"))
        operator = await stack.enter_async_context(Operator(timeout_s=60))
        policy = {"lease_ttl_s": 20, "balancer": {"mode": "off"}}
        await operator.create_namespace("jobs", kind="fixed", shard_count=8, policy=policy)
        in_code = {"endpoints": nodes.urls, "tls": TlsFiles(clients_ca), "token": nodes.token}
        for access in ({}, in_code):
            await stack.enter_async_context(
                Executor(
                    namespace="jobs", on_start=started.append, on_stop=stopped.append, **access
                )
            )
        await until(lambda: len(started) == 8, within_s=90)

        for _ in range(2):
            before = trusted_serials(tmp_path)
            await replace_cas(nodes, tmp_path, clients_ca)
            assert trusted_serials(tmp_path).isdisjoint(before)
            await nodes.close_connections()  # they have the old CA
            for name in nodes.names:
                assert await nodes.terminate(name) == 0
                await nodes.start(name)
                await nodes.wait_until_ready(nodes.names)
            await asyncio.gather(*map(wait_for_renewal, started))
            assert len(await operator.executors("jobs")) == 2
            assert (len(started), stopped) == (8, [])


async def wait_for_renewal(shard):
    ends_at = time.monotonic() + shard.lease_left_s
    await until(lambda: time.monotonic() + shard.lease_left_s > ends_at + 1)
