"""The endpoint `local://`: one private node, which its clients start and which ends when unused.

The node keeps its Unix socket, journal, log and `pid` file in one folder per user and machine. The
`shard_node` fixture gives each test its own folder and makes `local://` the endpoint, so
`Operator()` needs no arguments. A namespace's `recovering` field is true during its claim window.

The web servers run `tests/asgi/counters.py` behind the ASGI middleware. Its route `/k/KEY/count`
increments and returns a counter, and `read_journal` lists its loads and saves. `on_stop=id` is a
callback that does nothing.
"""

import asyncio
import contextlib
import importlib.metadata
import importlib.util
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest

from shard_coordinator import Executor, Operator, errors
from shard_coordinator._support import local_folder
from shard_coordinator._support.endpoints import parse_endpoints
from shard_coordinator._support.environment import read_endpoints
from shard_coordinator.local_node import LocalTransport
from tests.asgi.counters import read_journal
from tests.ports import free_port
from tests.rig.web_servers import run_servers, wait_for_port
from tests.waiting import until

pytestmark = [pytest.mark.timeout(180), pytest.mark.usefixtures("shard_node")]
WAIT_S = 90
UVICORN = "uvicorn --factory tests.asgi.counters:create_app --workers=2 --port={}"
GUNICORN = "gunicorn tests.asgi.counters:create_app() -k asgi --preload -w 2 -b 127.0.0.1:{}"
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="a second user needs root")


@pytest.fixture
def folder(request):
    request.getfixturevalue("shard_node")
    return local_folder.find_folder()


def node_pid(folder):
    return int((folder / "pid").read_text())


def is_running(pid):
    """Whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def has_tcp_socket(pid):
    process = Path(f"/proc/{pid}")
    owned = {str(link.readlink()) for link in (process / "fd").iterdir()}
    rows = (process / "net/tcp").read_text().splitlines()[1:]  # column 9 is the socket's inode
    return any(f"socket:[{row.split()[9]}]" in owned for row in rows)


async def fetch_cluster_id():
    """Return the cluster's ID. The request starts the node if none is running."""
    async with Operator(timeout_s=WAIT_S) as operator:
        return (await operator.cluster()).cluster_id


def test_local_is_never_a_default_or_one_of_several_endpoints():
    assert "local://" not in read_endpoints({}, has_tls=False)
    assert parse_endpoints(" LOCAL:// ") == ("local://",)
    with pytest.raises(ValueError, match="cluster of its own"):
        parse_endpoints("local://,10.0.0.1")
    with pytest.raises(ValueError, match="SHARDCTL_LOCAL_DIR"):
        parse_endpoints("local:///srv/node")


def test_machines_that_share_a_home_folder_have_their_own_nodes(tmp_path, monkeypatch):
    for name in ("SHARDCTL_LOCAL_DIR", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    first = local_folder.find_folder()
    monkeypatch.setattr(local_folder, "_machine", lambda: "another")
    assert first != local_folder.find_folder()
    assert first.parent == tmp_path / ".local/state/shard-coordinator"
    # Without a home folder, the node lives elsewhere.
    monkeypatch.setenv("HOME", str(tmp_path / "missing"))
    assert not local_folder.find_folder().is_relative_to(tmp_path)


def test_a_missing_extra_is_named_with_its_packages(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda _name: None)
    with pytest.raises(errors.ShardCoordinatorError, match=r"\[server\]") as raised:
        Operator()
    packages = shlex.split(str(raised.value).partition("pip install")[2])
    assert f"pysyncobj=={importlib.metadata.version('pysyncobj')}" in packages
    # The advice lists the node's dependencies, not the package itself or those of `shardctl`.
    assert not any(name.startswith(("shard", "click")) for name in packages)


@pytest.mark.parametrize("fault", ["mode", pytest.param("owner", marks=as_root)])
async def test_a_folder_that_another_user_can_change_is_not_used(folder, fault):
    async with Operator(timeout_s=0.2) as created_before:
        if fault == "mode":
            folder.chmod(0o777)
        else:
            shutil.chown(folder, "nobody")
        with pytest.raises(errors.ShardCoordinatorError, match="must belong to this user"):
            Operator()
        with pytest.raises(errors.Unreachable, match="must belong to this user"):
            await created_before.cluster()
    assert not any(folder.iterdir())


@pytest.mark.long
@as_root
async def test_another_user_cannot_reach_the_node(folder):
    await fetch_cluster_id()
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
    assert not has_tcp_socket(node_pid(folder))


@pytest.mark.long
async def test_twenty_processes_get_one_node(folder):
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
    pid = node_pid(folder)
    shutil.rmtree(folder)
    await until(lambda: not is_running(pid))


@pytest.mark.long
async def test_a_node_that_cannot_start_says_why(folder):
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
        second = Executor(namespace="jobs", name="b", on_start=started.append, on_stop=id)
        async with second, Operator() as operator:
            # The new node has no journal, so it waits out the paused executor's lease.
            assert (await operator.namespace("jobs")).recovering
            assert not started
    finally:
        first.kill()
        await first.wait()


@pytest.mark.parametrize(
    ("server", "loses_folder"),
    [
        pytest.param(UVICORN, True, marks=pytest.mark.slow, id="deleted"),
        pytest.param(GUNICORN, False, marks=pytest.mark.long, id="killed"),
    ],
)
async def test_web_workers_lose_no_state_when_their_node_is_killed_or_its_folder_deleted(
    folder, tmp_path, server, loses_folder
):
    """Two workers count requests per key in memory, and save each count when its shard stops."""
    (tmp_path / "journal").touch()  # where the application saves; not the node's journal
    port, counts = free_port(), dict.fromkeys("abcd", 0)
    connector = aiohttp.TCPConnector(force_close=True)
    async with run_servers(tmp_path) as servers, aiohttp.ClientSession(connector=connector) as http:
        servers.endpoints = "local://"
        variables = {"NAMESPACE": "counts", "SHARDCTL_LOCAL_DIR": str(folder)}
        await servers.start("web", port, *server.format(port).split(), **variables)

        async def count_all():
            for key in counts:
                async with http.get(f"{servers.urls['web']}/k/{key}/count") as response:
                    counts[key] += 1
                    assert (response.status, await response.text()) == (200, str(counts[key]))

        async def have_joined():
            with contextlib.suppress(errors.NotFound):
                async with Operator(timeout_s=WAIT_S) as operator:
                    return len(await operator.executors("counts")) == 2

        await until((folder / "api.sock").exists, WAIT_S)  # a worker starts the node
        await until(have_joined, WAIT_S)
        await wait_for_port(port)  # a worker joins before it listens
        await count_all()
        first_node_pid = node_pid(folder)
        # The node is detached from the web server: it has its own session and none of its sockets.
        assert os.getsid(first_node_pid) != os.getsid(servers.processes.running["web"].pid)
        assert not has_tcp_socket(first_node_pid)
        if loses_folder:
            shutil.rmtree(folder)
        else:
            os.kill(first_node_pid, signal.SIGKILL)
        # A request for a new key needs a node, and must succeed once a worker has started one.
        # Meanwhile the existing keys keep counting without a gap.
        new_key = asyncio.ensure_future(http.get(f"{servers.urls['web']}/k/new/count"))
        loop = asyncio.get_running_loop()
        until_s = loop.time() + 15  # longer than a lease, and than the new node's wait
        while loop.time() < until_s:
            await count_all()
            await asyncio.sleep(0.05)
        async with await new_key as response:
            assert response.status == 200
        second_node_pid = node_pid(folder)
        assert second_node_pid != first_node_pid
        # The node and the web server are stopped together. Every count must still be saved.
        os.kill(second_node_pid, signal.SIGTERM)  # as a service manager does
        await servers.stop("web")
        saves = [(key, n) for action, key, n, _pid in read_journal(tmp_path) if action == "save"]
        assert dict(saves) == counts | {"new": 1}
        # Both workers could also tell the node that they left.
        assert "deregister_failed" not in servers.read_log("web")
        await until(lambda: not is_running(second_node_pid))
        assert not (folder / "pid").exists()  # nothing started another


@pytest.mark.long
async def test_an_unused_node_ends_and_its_successor_has_its_state(folder, monkeypatch):
    from shard_coordinator import local_node

    # Make the node exit after 2 s without clients.
    program = (
        "import coordinator.command.local as node; node.UNUSED_S = 2.0\n" + local_node._PROGRAM
    )
    monkeypatch.setattr(local_node, "_PROGRAM", program)
    first = await fetch_cluster_id()
    pid = node_pid(folder)
    await until(lambda: not is_running(pid))
    started = asyncio.Queue()
    async with (
        Operator(timeout_s=WAIT_S) as operator,
        Executor(namespace="jobs", name="a", on_start=started.put_nowait, on_stop=id),
    ):
        assert (await operator.cluster()).cluster_id == first
        namespace = await operator.namespace("jobs")
        assert not namespace.recovering
        # The namespace got the local node's default policy.
        assert namespace.policy.mass_failure_hold_s == 0
        await operator.declare_shards("jobs", ["acme"])
        assert (await started.get()).key == "acme"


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
                    ("GET", f"{url.rsplit('/', 2)[0]}/v1/namespaces/jobs", 404),
                ]:
                    async with http.request(method, target) as response:
                        assert response.status == status, target
        finally:
            process.send_signal(signal.SIGINT)
            await process.wait()
