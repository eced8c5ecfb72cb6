"""Runs the workers of docs/workers/worker-deployment.md as processes, and probes their ports."""

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import socket
import sys
from pathlib import Path

import pytest

from shard_coordinator.testing import private_node
from tests.client.health_port import get
from tests.ports import free_port, free_port_pair
from tests.system.doc_scripts import DOCS, run_script
from tests.waiting import until

FOLDER = DOCS.parent / "configs/worker"
SHARDCTL = str(Path(sys.executable).with_name("shardctl"))
FORKING_WORKER = """
import os, sys, time
from shard_coordinator import blocking

executor = blocking.Executor(namespace="forks", keys=["a"], health_address=sys.argv[1])
executor.task(lambda shard: shard.wait_for_stop())
with executor:
    while not executor.health().is_ready:
        time.sleep(0.05)
    if os.fork() == 0:
        os.write(2, f"child={os.getpid()}.".encode())
        time.sleep(60)
        os._exit(0)
    executor.run_until_signalled()
"""

pytestmark = pytest.mark.timeout(300)


async def start(processes, name, arguments, environ):
    variables = [f"{key}={value}" for key, value in environ.items()]
    await processes.start(name, [shutil.which("env"), *variables, sys.executable, *arguments])


async def wait_for(port, path, pattern):
    async def matches():
        await asyncio.sleep(0.2)
        with contextlib.suppress(ConnectionError):
            return re.search(pattern, get(port, path)[1])

    await until(matches, 90)


@pytest.mark.skipif(not shutil.which("docker-compose"), reason="needs docker-compose (conda-forge)")
async def test_the_services_of_the_compose_file_share_the_tenants(tmp_path, processes):
    text = await run_script("docker-compose config --format json", FOLDER)
    ports = {f"n{number}:{port}": free_port() for number in "123" for port in (7070, 7071)}
    project = json.loads(re.sub(r"n\d:707\d", lambda match: f"127.0.0.1:{ports[match[0]]}", text))
    health_ports = {"worker-1": free_port(), "worker-2": free_port()}
    for name, service in project["services"].items():
        assert (FOLDER / service["build"]["context"] / service["build"]["dockerfile"]).is_file()
        environ, (volume,) = service["environment"], service["volumes"]
        (folder := tmp_path / volume["source"]).mkdir(exist_ok=True)
        if name in health_ports:
            assert environ["TMPDIR"] == volume["target"]
            assert (
                f"{environ['WORKER_HEALTH_ADDRESS']}/readyz" in service["healthcheck"]["test"][-1]
            )
            environ.update(TMPDIR=folder, WORKER_HEALTH_ADDRESS=f"127.0.0.1:{health_ports[name]}")
            await start(processes, name, [f"{FOLDER}/worker.py"], environ)
            continue
        replacements = {volume["target"]: str(folder)}
        for port in (7070, 7071):
            replacements[f"0.0.0.0:{port}"] = f"127.0.0.1:{ports[f'{name}:{port}']}"
        for old, new in replacements.items():
            environ = {key: value.replace(old, new) for key, value in environ.items()}
        await start(processes, name, ["-m", "coordinator", *service["command"]], environ)
    for port in health_ports.values():
        await wait_for(port, "/metrics", r"_shards\{.*\} [4-8]\n")
        await wait_for(port, "/readyz", "^ok")
    await processes.kill("worker-1")
    await wait_for(health_ports["worker-2"], "/metrics", r"_shards\{.*\} 12\n")
    assert await processes.terminate("worker-2") == 0
    assert "crash_waits_for_lease" not in (tmp_path / "worker-1.log").read_text()


async def test_a_worker_token_creates_shards_and_an_executor_token_does_not(tmp_path, processes):
    host = f"127.0.0.1:{free_port_pair()}"
    init = f"init {host} --config-dir {tmp_path}/cluster/n1 --data-dir {tmp_path}/journal"
    await run_script(f"shard-coordinator {init}", tmp_path)
    with (path := tmp_path / "cluster/n1/node.toml").open("a") as settings:
        settings.write('[namespaces.tenants]\nkind = "open"\n')
    await start(processes, "n1", ["-m", "coordinator", "--config", str(path)], {})
    for role, route, expected in [
        ("executor", "/readyz", "use one with the worker role"),
        ("worker", "/metrics", r"(?s)_ready\S+ 1\n.*_shards\{\S+ 12\n"),
    ]:
        port = free_port()
        environ = dict.fromkeys(["WORKER_NAME", "WORKER_HOST", "WORKER_VERSION"], role) | {
            "SHARDCTL_ENDPOINTS": f"https://{host}",
            "SHARDCTL_CA_FILE": tmp_path / "cluster/clients/api-ca.pem",
            "SHARDCTL_TOKEN_FILE": tmp_path / f"cluster/clients/{role}.token",
            "WORKER_HEALTH_ADDRESS": f"127.0.0.1:{port}",
            "WORKER_MEMORY_LIMIT": 256 * 2**20,  # as Kubernetes passes it
        }
        await start(processes, role, [f"{FOLDER}/worker.py"], environ)
        await wait_for(port, route, expected)
        assert await processes.terminate(role) == 0


async def test_shardctl_run_is_ready_only_while_its_commands_work(tmp_path, processes):
    port, repaired = free_port(), tmp_path / "repaired"
    options = f"run -n beat --shard a --shard b --version 2 --health-address 127.0.0.1:{port}"
    command = ["sh", "-c", f"test -e {repaired} && exec sleep 200"]
    with private_node():
        await processes.start("run", [SHARDCTL, *options.split(), *command])
        await wait_for(port, "/readyz", "have failed")
        assert get(port, "/livez")[0] == 200
        repaired.touch()
        await wait_for(port, "/readyz", "^ok")
        assert await processes.terminate("run") == 0


async def test_a_forked_child_does_not_keep_the_port_of_a_killed_worker(tmp_path, processes):
    port, log = free_port(), tmp_path / "worker.log"
    with private_node():
        await start(processes, "worker", ["-c", FORKING_WORKER, f"127.0.0.1:{port}"], {})
        child = await until(lambda: re.search(r"child=(\d+)\.", log.read_text()), 90)
        try:
            assert get(port, "/livez")[0] == 200
            await processes.kill("worker")
            socket.create_server(("127.0.0.1", port)).close()
        finally:
            os.kill(int(child[1]), signal.SIGKILL)
