"""A machine of its own for tests of the default `local://` node, which needs root and Linux.

All default clients of a user find each other, through `/tmp` and abstract sockets. The processes of
a `Machine` therefore get another `/tmp` and `/var/tmp`, and their own network namespace.
"""

import asyncio
import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path

from tests.command.local_node import WAIT_S

ROOT = Path(__file__).parents[2]
HAS_MACHINE_ID_FILE = Path("/etc/machine-id").exists()

# It joins a namespace, and prints what it sees. It leaves when its input is closed.
WORKER = """
import asyncio, json, sys
from shard_coordinator import Executor, Operator, errors

async def main(namespace):
    noop = lambda _: None
    executor = Executor(
        namespace=namespace, name=sys.argv[2], on_start=noop, on_stop=noop, join_timeout_s=90
    )
    try:
        async with executor, Operator(timeout_s=90) as operator:
            waits = (await operator.namespace(namespace)).recovering
            cluster = (await operator.cluster()).cluster_id
            print(json.dumps({"cluster": cluster, "waits": waits}), flush=True)
            asyncio.get_running_loop().add_reader(0, (closed := asyncio.Event()).set)
            await closed.wait()
    except errors.ShardCoordinatorError as error:
        print(json.dumps({"error": str(error)}), flush=True)

asyncio.run(main(sys.argv[1]))
"""

# Run at the start of each interpreter. The imports would look for parts of the real system.
AS_MACOS = """
import asyncio, ctypes, sys, sysconfig, urllib.request, uuid
sysconfig.get_config_vars()
sys.platform = "darwin"
"""


@cache
def can_isolate():
    attempt = "unshare --net --mount --uts sh -c 'ip link set lo up && nsenter --version'"
    return subprocess.run(attempt, shell=True, capture_output=True, check=False).returncode == 0  # noqa: S602


class Machine:
    """Starts processes that have a network in common. Their files are all under `folder`."""

    def __init__(self, folder, network):
        self.folder = folder
        self.home = folder / "home"  # it does not exist yet
        self.has_machine_id = True
        self.is_macos = False
        self._network = network
        self.processes = []

    async def start(self, *argv, tmp="tmp", hostname="first", source=ROOT, **variables):
        """Start Python. Processes with the same `tmp` see the same temporary folders."""
        private = self.folder.parent / tmp
        lasting = self.folder.parent / f"var-{tmp}"
        private.mkdir(exist_ok=True)
        lasting.mkdir(exist_ok=True)
        (self.folder / "machine-id").write_text("0123abcd" * 4 if self.has_machine_id else "")
        (self.folder / "sitecustomize.py").write_text(AS_MACOS if self.is_macos else "")
        steps = [["hostname", hostname]]
        if HAS_MACHINE_ID_FILE:
            steps.append(["mount", "--bind", self.folder / "machine-id", "/etc/machine-id"])
        for needed in sorted({ROOT, Path(sys.prefix), Path(sys.base_prefix), source, self.folder}):
            if needed.is_relative_to("/tmp"):  # noqa: S108
                target = private / needed.relative_to("/tmp")  # noqa: S108
                target.mkdir(parents=True, exist_ok=True)
                steps.append(["mount", "--bind", needed, target])
        steps.append(["mount", "--bind", lasting, "/var/tmp"])  # noqa: S108
        steps.append(["mount", "--rbind", private, "/tmp"])  # noqa: S108
        if self.is_macos:
            steps.append(["mount", "-t", "tmpfs", "none", "/proc"])
        steps += [["cd", self.folder], ["exec", sys.executable, *argv]]
        variables = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": f"{source}:{source / 'client'}:{self.folder}",
            "HOME": self.home,
            "SHARDCTL_ENDPOINTS": "local://",
        } | variables
        with (self.folder / "stderr").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *("nsenter", f"--net=/proc/{self._network}/ns/net", "unshare", "--mount", "--uts"),
                *("sh", "-c", " && ".join(shlex.join(map(str, step)) for step in steps)),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={name: str(value) for name, value in variables.items()},
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    async def start_worker(self, namespace="jobs", **options):
        return await self.start("-c", WORKER, namespace, f"w{len(self.processes)}", **options)

    async def read(self, process):
        """Return the next line of JSON that a process prints."""
        line = await asyncio.wait_for(process.stdout.readline(), WAIT_S)
        assert line, self.log
        return json.loads(line)

    async def join(self, namespace="jobs", **options):
        """Start a worker, and return what it sees."""
        return await self.read(await self.start_worker(namespace, **options))

    async def stop_workers(self):
        for process in self.processes:
            process.stdin.close()
            await process.wait()

    @property
    def log(self):
        """What all processes have written to stderr."""
        return (self.folder / "stderr").read_text()

    def node_folders(self):
        return sorted(path.parent for path in self.folder.parent.rglob("node.log"))


@contextlib.asynccontextmanager
async def run_machine(folder):
    (folder / "files").mkdir(parents=True)
    network = await asyncio.create_subprocess_exec(
        *("unshare", "--net", "sh", "-c", "ip link set lo up && echo && exec cat"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert await network.stdout.readline()
    machine = Machine(folder / "files", network.pid)
    try:
        yield machine
    finally:
        for process in machine.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.communicate(b"")
        for node in machine.node_folders():
            shutil.rmtree(node, ignore_errors=True)  # this ends the node
        network.stdin.close()
        await network.communicate()
