"""Where the private node of the endpoint `local://` lives, and who can reach it.

The node keeps its Unix socket, journal, log and `pid` file in one folder per user and machine. The
`shard_node` fixture gives each test its own `folder` and makes `local://` the endpoint, so
`Operator()` needs no arguments.
"""

import asyncio
import importlib.metadata
import importlib.util
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from urllib.parse import urljoin

import aiohttp
import pytest

from shard_coordinator import Operator, errors
from shard_coordinator.network.endpoints import parse_endpoints
from shard_coordinator.network.environment import read_endpoints
from tests.command.local_node import (
    WAIT_S,
    fetch_cluster_id,
    has_tcp_socket,
    read_node_pid,
)

pytestmark = pytest.mark.usefixtures("shard_node")


as_root = pytest.mark.skipif(os.geteuid() != 0, reason="a second user needs root")


def test_local_is_never_a_default_or_one_of_several_endpoints():
    assert "local://" not in read_endpoints(environ={}, has_tls=False)
    assert parse_endpoints(" LOCAL:// ") == ("local://",)
    with pytest.raises(ValueError, match="cluster of its own"):
        parse_endpoints("local://,10.0.0.1")
    with pytest.raises(ValueError, match="SHARDCTL_LOCAL_DIR"):
        parse_endpoints("local:///srv/node")


@pytest.mark.heavy
def test_windows_is_told_that_it_is_not_supported():
    program = """
import sys
sys.modules["fcntl"] = None  # as on Windows
from shard_coordinator.cli.main import main
main()
"""
    argv = [sys.executable, "-c", program, "--endpoints", "local://", "status"]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "local:// is not supported on Windows" in result.stderr
    assert "internal error" not in result.stderr


def test_a_missing_extra_is_named_with_its_packages(monkeypatch):
    # Pretend that the packages of the optional extra `server`, which a node needs, are missing.
    monkeypatch.setattr(importlib.util, "find_spec", lambda _name: None)
    with pytest.raises(errors.ShardCoordinatorError, match=r"\[server\]") as raised:
        Operator()
    packages = shlex.split(str(raised.value).partition("pip install")[2])
    assert f"pysyncobj=={importlib.metadata.version('pysyncobj')}" in packages
    # The advice lists the node's dependencies, not the package itself or those of `shardctl`.
    assert not any(name.startswith(("shard", "click")) for name in packages)


def make_world_writable(folder):
    folder.chmod(0o777)


def give_to_another_user(folder):
    shutil.chown(folder, "nobody")


@pytest.mark.parametrize(
    "expose", [make_world_writable, pytest.param(give_to_another_user, marks=as_root)]
)
async def test_a_folder_that_another_user_can_change_is_not_used(folder, expose):
    async with Operator(timeout_s=0.2) as created_before:
        expose(folder)
        with pytest.raises(errors.ShardCoordinatorError, match="must belong to this user"):
            Operator()
        with pytest.raises(errors.Unreachable, match="must belong to this user"):
            await created_before.cluster()
    assert not any(folder.iterdir())


@pytest.mark.long
@as_root
async def test_another_user_cannot_reach_the_node(folder):
    await fetch_cluster_id()  # starts the node
    program = """
import os, pwd, socket, sys
socket.socket(socket.AF_UNIX).connect(sys.argv[1])
os.setuid(pwd.getpwnam("nobody").pw_uid)
try:
    socket.socket(socket.AF_UNIX).connect(sys.argv[1])
except PermissionError:
    print("refused")
"""
    argv = [sys.executable, "-c", program, folder / "api.sock"]
    result = await asyncio.to_thread(subprocess.run, argv, capture_output=True)
    # The program connected as root, and was refused as "nobody". There is no TCP port either.
    assert result.stdout == b"refused\n", result.stderr
    assert not has_tcp_socket(read_node_pid(folder))


@pytest.mark.long
async def test_the_dashboard_needs_its_secret_and_changes_nothing():
    """`shardctl dashboard` prints the URL of a read-only proxy, with a secret in its path."""
    async with Operator(timeout_s=WAIT_S) as operator:
        await operator.declare_shards("jobs", ["acme"])
        argv = [Path(sys.executable).with_name("shardctl"), "dashboard"]
        process = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE)
        try:
            url = (await process.stdout.readline()).decode().strip()
            async with aiohttp.ClientSession() as http:
                for method, target, status in [
                    ("GET", url, 200),
                    ("GET", f"{url}assets/main.js", 200),
                    ("GET", f"{url}v1/namespaces/jobs", 200),
                    # This lookup would create a shard.
                    ("GET", f"{url}v1/namespaces/jobs/shards/new/owner", 403),
                    ("DELETE", f"{url}v1/namespaces/jobs", 404),
                    # Without the secret.
                    ("GET", urljoin(url, "/v1/namespaces/jobs"), 404),
                ]:
                    async with http.request(method, target) as response:
                        assert response.status == status, target
        finally:
            process.send_signal(signal.SIGINT)
            await process.wait()
