"""Runs programs in a real cgroup with a memory limit, of the version that this machine uses.

The cgroup is on the host, because the booted Debian has no memory controller.
"""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from shard_coordinator import Operator
from shard_coordinator._support.cgroups import own_cgroups
from tests.client.cluster import InProcessCluster
from tests.installed.debian import run
from tests.waiting import until

pytestmark = pytest.mark.slow

MIB = 2**20
LIMIT = 256 * MIB
READER = """
import json, mmap, os, pathlib, subprocess, sys
from shard_coordinator.executor.loads.memory_group import find_memory_group, read_memory

group, folder, grown = find_memory_group(), pathlib.Path(sys.argv[1]), {}
last = read_memory(group)

def measure(step):
    global last
    before, last = last, read_memory(group)
    grown[step] = (last.used - before.used) / 2**20

with open(folder / "large", "wb") as file:
    for _ in range(320):
        file.write(b"x" * 2**20)
        os.fsync(file.fileno())
measure("cached file")
for number in range(100_000):
    os.path.exists(f"{folder}/missing-{number}")
measure("cached names")
rows = b"x" * 2**26
measure("rows")
shared = mmap.mmap(-1, 2**25)
for _ in range(32):
    shared.write(b"x" * 2**20)
measure("shared memory")
code = "rows = b'x' * 2**25; print(flush=True); input()"
with subprocess.Popen([sys.executable, "-Sc", code], stdin=-1, stdout=-1) as child:
    child.stdout.readline()
    measure("child")
    child.communicate(b"\\n")
print(json.dumps([last.limit, grown]))
"""
WORKER = """
import asyncio, sys
from shard_coordinator import Executor

executor = Executor(sys.argv[2:], namespace="tenants", name=sys.argv[1], keys=range(16))

@executor.shard
async def run(shard):
    rows = b"x" * 2**25
    yield

async def main():
    async with executor:
        await asyncio.sleep(300)

asyncio.run(main())
"""


@pytest.fixture
def limited():
    """The start of a command that runs in a new cgroup, as near as possible to this process's."""
    groups = own_cgroups("memory", Path("/"))
    parent = next((group for group in groups if _can_limit_children(*group)), None)
    if parent is None:
        pytest.skip("cannot create a cgroup with a memory limit")
    folder = parent.folder / f"shard-coordinator-memory-{os.getpid()}"
    folder.mkdir()
    try:
        yield limit_group(folder, LIMIT)
    finally:
        for child in filter(Path.is_dir, list(folder.iterdir())):
            child.rmdir()
        folder.rmdir()


def limit_group(folder, limit):
    """Limit a cgroup, and return the start of a command that runs in it."""
    is_v2 = (folder / "memory.max").exists()
    (folder / ("memory.max" if is_v2 else "memory.limit_in_bytes")).write_text(f"{limit}")
    return "/bin/sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', folder


def _can_limit_children(folder, is_v2):
    if not os.access(folder / "cgroup.procs", os.W_OK):
        return False
    return not is_v2 or "memory" in (folder / "cgroup.subtree_control").read_text().split()


def test_all_memory_counts_except_what_the_kernel_can_drop(limited):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:  # /tmp may be a tmpfs
        limit, grown_mib = json.loads(run(*limited, sys.executable, "-c", READER, folder))
    expected = {"cached file": 0, "cached names": 0, "rows": 64, "shared memory": 32, "child": 32}
    assert limit == LIMIT
    assert grown_mib == pytest.approx(expected, abs=8)


def test_a_neighbour_that_fills_the_slice_leaves_less_room_than_the_units_limit(limited):
    folder, units = limited[-1], []
    if (folder / "memory.max").exists():
        (folder / "cgroup.subtree_control").write_text("+memory")
    for name in ("own", "neighbour"):
        (folder / name).mkdir()
        units.append(limit_group(folder / name, LIMIT - 16 * MIB))
    fill = "rows = b'x' * (160 << 20); print(flush=True); input()"
    measure = READER.partition("def measure")[0] + "print(last.limit - last.used)"
    command = [*units[1], sys.executable, "-Sc", fill]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as neighbour:
        neighbour.stdout.readline()
        room = int(run(*units[0], sys.executable, "-c", measure, folder))
        neighbour.communicate(b"\n")
    assert 0 < room < LIMIT - 160 * MIB


@contextlib.contextmanager
def worker(name, cluster, prefix=()):
    command = [*prefix, sys.executable, "-c", WORKER, name, *cluster.endpoints]
    with subprocess.Popen(command) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.timeout(300)
async def test_balancing_stops_before_the_kernel_would_kill_a_small_worker(limited):
    """Half of the 16 tenants would need its whole limit."""
    cluster = InProcessCluster(node_count=1)
    await cluster.start()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.stop)
        operator = await stack.enter_async_context(Operator(cluster.endpoints))
        await operator.create_namespace("tenants")

        async def count_on(name):
            executors = await operator.executors("tenants")
            return sum(one.shards for one in executors if one.executor == name)

        async def has_all():
            return await count_on("large") == 16

        async def has_stopped():
            is_blocked = (await operator.balance("tenants")).blocked == "memory"
            return is_blocked or small.poll() is not None

        stack.enter_context(worker("large", cluster))
        await until(has_all, within_s=90)
        small = stack.enter_context(worker("small", cluster, limited))
        await until(has_stopped, within_s=180)
        await asyncio.sleep(1)
        assert small.poll() is None
        assert 4 <= await count_on("small") <= 6
