"""Tests real node processes with a journal, which keeps a node's Raft state on disk.

A node must refuse a corrupt, foreign, outdated or locked journal, and survive a full disk. A node
that starts without state is in quarantine: it does not vote until it has caught up.
`nodes.create_namespace_with_retries(name)` creates a namespace of that name, retries until it
commits, and returns the seconds that this took.
"""

import asyncio
import contextlib
import shutil
import subprocess
import sys

import pytest

from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until


@contextlib.asynccontextmanager
async def three_nodes(folder):
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes, has_journal=True)
        try:
            yield nodes, processes
        finally:
            await nodes.close_connections()


async def start_and_fail(nodes, processes, name, lines=1):
    """Start a node that is expected to exit, and return its status and last log line.

    Its log must have exactly `lines` lines, unless that is None.
    """
    log = nodes.journal_dir(name).parent / f"{name}.log"
    log.unlink(missing_ok=True)
    await nodes.start(name)
    async with asyncio.timeout(15):
        status = await processes.running[name].wait()
    await processes.kill(name)
    logged = log.read_text().splitlines()
    assert lines is None or len(logged) == lines
    return status, logged[-1]


async def test_invalid_journal_fails_startup_with_a_one_line_error(tmp_path):
    async with three_nodes(tmp_path) as (nodes, processes):
        await nodes.start_all()
        await nodes.create_namespace_with_retries("kept")
        for name in nodes.names:
            await nodes.kill(name)
        path = nodes.journal_dir("n1") / "journal.sqlite"
        intact = path.read_bytes()

        path.write_bytes(intact[:5000])  # a truncated database
        status, line = await start_and_fail(nodes, processes, "n1")
        assert status == 1
        assert line.startswith(f"shard-coordinator: cannot start: {path}: ")
        assert "move the directory aside and restart" in line

        path.write_bytes(intact)
        # Give n1 a copy of n2's journal.
        shutil.move(nodes.journal_dir("n1"), tmp_path / "mine")
        shutil.copytree(nodes.journal_dir("n2"), nodes.journal_dir("n1"))
        status, line = await start_and_fail(nodes, processes, "n1")
        assert status == 1
        assert f"{path}: belongs to node 'n2', not 'n1'" in line

        # The others serve without n1, and the error's advice works: an emptied n1 catches up.
        await nodes.start("n2")
        await nodes.start("n3")
        await nodes.create_namespace_with_retries("without-n1")
        shutil.rmtree(nodes.journal_dir("n1"))
        await nodes.start("n1")
        await nodes.wait_until_ready(nodes.names)
        assert 'quarantine_left node=n1 how="caught up"' in (tmp_path / "n1.log").read_text()
        _, body = await nodes.request("GET", f"{nodes.api_urls['n1']}/v1/namespaces", timeout_s=2)
        assert b'"kept"' in body
        assert b'"without-n1"' in body


async def test_second_process_cannot_use_the_same_directory(tmp_path):
    async with three_nodes(tmp_path) as (nodes, _):
        await nodes.start_all()
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "coordinator", "--config", str(nodes.write_config("n1"))),
            stderr=asyncio.subprocess.PIPE,
        )
        _, output = await asyncio.wait_for(process.communicate(), 15)
        assert process.returncode == 1
        assert b"in use by another process" in output
        assert await nodes.is_ready("n1")


async def test_restart_from_journals_needs_no_quarantine_and_keeps_the_cluster_id_and_data(
    tmp_path,
):
    async with three_nodes(tmp_path) as (nodes, _):
        await nodes.start_all()
        await nodes.create_namespace_with_retries("kept")
        before = await nodes.cluster_view("n1")
        assert before.storage == "journal"
        for name in nodes.names:
            await nodes.terminate(name)
            (tmp_path / f"{name}.log").unlink()
        await nodes.start_all()
        after = await nodes.cluster_view("n1")
        assert after.cluster_id == before.cluster_id
        assert after.term > before.term
        for name in nodes.names:
            assert "quarantine" not in (tmp_path / f"{name}.log").read_text()
        _, body = await nodes.request("GET", f"{nodes.api_urls['n3']}/v1/namespaces", timeout_s=2)
        assert b'"kept"' in body


@contextlib.contextmanager
def small_disk(folder):
    """Mount an 8 MB file system at `folder`, or skip the test if that is not permitted."""
    folder.mkdir()
    result = subprocess.run(
        ["/bin/mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(folder)],
        capture_output=True,
        check=False,
        timeout=10,
    )
    if result.returncode:
        pytest.skip(f"mounting is not permitted: {result.stderr.decode().strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["/bin/umount", "-l", str(folder)], check=True, timeout=10)


def fill_disk(folder):
    with contextlib.suppress(OSError), (folder / "filler").open("wb") as filler:
        while True:
            filler.write(b"\0" * 4096)
            filler.flush()


async def test_leader_with_a_full_disk_steps_down_reports_it_and_recovers(tmp_path):
    async with three_nodes(tmp_path) as (nodes, _):
        with small_disk(nodes.journal_dir("n1")) as folder:
            await nodes.start_all()
            if await nodes.wait_for_leader() != "n1":
                url = f"{nodes.api_urls['n1']}/v1/cluster/transfer-leadership"
                status, output = await nodes.request("POST", url, body={"to": "n1"}, timeout_s=5)
                assert status == 200, output
            assert await nodes.wait_for_leader() == "n1"
            fill_disk(folder)
            # n1 acknowledges nothing that it cannot store. The others soon accept the writes.
            written = [f"meanwhile-{number}" for number in range(40)]
            for label in written:
                await nodes.create_namespace_with_retries(label)
            assert await nodes.wait_for_leader() != "n1"
            status, body = await nodes.request(
                "GET", f"{nodes.api_urls['n1']}/readyz?verbose=true", timeout_s=2
            )
            assert status == 503
            assert b"[-] disk writable" in body
            _, body = await nodes.request("GET", f"{nodes.api_urls['n1']}/v1/cluster", timeout_s=2)
            assert b"disk is full" in body
            _, body = await nodes.request("GET", f"{nodes.api_urls['n1']}/metrics", timeout_s=2)
            assert b"shard_coordinator_raft_disk_fault 1.0" in body
            assert "disk_refused node=n1" in (tmp_path / "n1.log").read_text()
            (folder / "filler").unlink()
            await nodes.wait_until_ready(nodes.names)
            await until(lambda: same_digest(nodes))
            assert "disk_recovered node=n1" in (tmp_path / "n1.log").read_text()
            # The writes also survive a crash of all nodes.
            for name in nodes.names:
                await nodes.kill(name)
            await nodes.start_all()
            _, body = await nodes.request(
                "GET", f"{nodes.api_urls['n1']}/v1/namespaces", timeout_s=2
            )
            assert all(f'"{label}"'.encode() in body for label in written)


async def same_digest(nodes):
    views = [await nodes.cluster_view(name, "?digest=true") for name in nodes.names]
    return None not in views and len({(entry.applied_index, entry.digest) for entry in views}) == 1


async def test_node_with_another_clusters_journal_exits_without_disrupting_others(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    async with (
        three_nodes(tmp_path / "a") as (first, _),
        three_nodes(tmp_path / "b") as (second, processes),
    ):
        for nodes in (first, second):
            await nodes.start_all()
        foreign = (await first.cluster_view("n2")).cluster_id
        cluster_id = (await second.cluster_view("n1")).cluster_id
        assert foreign != cluster_id
        for nodes in (first, second):
            await nodes.kill("n2")
        shutil.rmtree(second.journal_dir("n2"))
        shutil.copytree(first.journal_dir("n2"), second.journal_dir("n2"))
        # The second cluster's n2 now has the journal of the first cluster's n2.
        await second.start("n2")
        async with asyncio.timeout(15):
            assert await processes.running["n2"].wait() == 1
        output = (tmp_path / "b" / "n2.log").read_text()
        assert (
            f"journal.sqlite belongs to cluster {foreign}, but a majority of the members" in output
        )
        assert await second.create_namespace_with_retries("undisturbed") < 2.0  # seconds
        assert (await second.cluster_view("n1")).cluster_id == cluster_id


async def test_node_with_a_stale_journal_exits_with_advice(tmp_path):
    """n3 runs once without its journal, which therefore lacks the votes and writes of that run."""
    async with three_nodes(tmp_path) as (nodes, processes):
        await nodes.start_all()
        await nodes.kill("n3")
        nodes.has_journal = False
        await nodes.start("n3")  # starts empty, catches up, votes and acknowledges
        await nodes.wait_until_ready(["n3"])
        await nodes.create_namespace_with_retries("without-its-journal")
        await nodes.kill("n3")
        nodes.has_journal = True
        status, _ = await start_and_fail(nodes, processes, "n3", lines=None)
        assert status == 1
        output = (tmp_path / "n3.log").read_text()
        assert "journal.sqlite is outdated: this node has since run with other state" in output
        assert "move the directory aside" in output
        shutil.rmtree(nodes.journal_dir("n3"))
        await nodes.start("n3")
        await nodes.wait_until_ready(nodes.names)
