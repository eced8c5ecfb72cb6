"""A worker without DNS, free threads or free files keeps its lease when the leader is lost."""

import os
import signal
import sys

import pytest

from tests.rig.deployed_nodes import DeployedNodes

WORKER = """
import asyncio, os, resource, socket, ssl, sys, threading
from shard_coordinator import Executor, LeaseState

def hang(*_, **__):
    threading.Event().wait()

async def do_nothing(shard):
    pass

async def main(urls, ca_file, token_file):
    states = set()
    async with Executor(
        urls, namespace="jobs", name="e", on_start=do_nothing, on_stop=do_nothing,
        on_lease=states.add, tls=ssl.create_default_context(cafile=ca_file), token_file=token_file,
    ):
        await asyncio.sleep(12)  # it connects to the followers within four heartbeats
        socket.getaddrinfo = hang
        for _ in range(100):
            asyncio.get_running_loop().run_in_executor(None, hang)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
        print("exhausted", flush=True)
        await asyncio.sleep(15)
        print("lost" if LeaseState.LOST in states else "kept", flush=True)
        os._exit(0)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.timeout(120)
@pytest.mark.parametrize("failure", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_a_renewal_needs_nothing_that_the_application_can_use_up(
    tmp_path, processes, failure
):
    nodes = DeployedNodes(tmp_path, processes)
    try:
        await nodes.start_all()
        await nodes.request_leader(
            "PUT", "/v1/namespaces/jobs", {"kind": "fixed", "shard_count": 2}
        )
        arguments = [",".join(nodes.urls), nodes.ca_file, nodes.token_file("executor")]
        command = [sys.executable, "-c", WORKER, *arguments]
        worker = await processes.start("worker", command, has_output=True)
        assert await worker.stdout.readline() == b"exhausted\n"
        os.kill(nodes.pid(await nodes.wait_for_leader()), failure)
        assert await worker.stdout.readline() == b"kept\n", (tmp_path / "worker.log").read_text()
    finally:
        await nodes.close_connections()
