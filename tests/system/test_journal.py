"""Tests real node processes with a journal: the folder in which a node keeps its Raft state.

A node must refuse a corrupt, foreign, outdated or locked journal, and survive a full disk. A node
that starts without state is in quarantine: it does not vote until it has caught up. The tests
create namespaces as their writes.
"""

import asyncio
import contextlib
import shutil
import subprocess
import sys

import pytest

from tests.rig.processes import Processes
from tests.system.cluster import NodeProcesses, three_running_nodes
from tests.waiting import until


@pytest.fixture
async def nodes(tmp_path):
    """The running nodes n1, n2 and n3, each with a journal."""
    async with three_running_nodes(tmp_path, has_journal=True) as started:
        yield started


async def test_invalid_journal_fails_startup_with_a_one_line_error(nodes: NodeProcesses):
    await nodes.create_namespace_with_retries("kept")
    await nodes.kill_all()
    database = nodes.journal_dir("n1") / "journal.sqlite"

    database.write_bytes(database.read_bytes()[:5000])  # truncate it
    found, error = (await nodes.start_and_expect_failure("n1")).splitlines()
    assert f"journal_found node=n1 dir={database.parent.resolve()}" in found
    assert error.startswith(f"shard-coordinator: cannot start: {database}: ")
    assert "move the directory aside and restart" in error

    replace_folder(nodes.journal_dir("n1"), with_copy_of=nodes.journal_dir("n2"))
    _found, error = (await nodes.start_and_expect_failure("n1")).splitlines()
    assert f"{database}: belongs to node 'n2', not 'n1'" in error

    # The others serve without n1, and the error's advice works: an emptied n1 catches up.
    await nodes.start("n2")
    await nodes.start("n3")
    await nodes.create_namespace_with_retries("without-n1")
    shutil.rmtree(nodes.journal_dir("n1"))
    await nodes.start("n1")
    await nodes.wait_until_ready(nodes.names)
    assert 'quarantine_left node=n1 how="caught up"' in nodes.read_log("n1")
    assert "journal_created node=n1" in nodes.read_log("n1")
    assert await nodes.namespaces_on("n1") == {"kept", "without-n1"}


def replace_folder(folder, *, with_copy_of):
    shutil.rmtree(folder)
    shutil.copytree(with_copy_of, folder)


async def test_second_process_cannot_use_the_same_journal(nodes: NodeProcesses):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "coordinator", "--config", str(nodes.write_config("n1"))),
        stderr=asyncio.subprocess.PIPE,
    )
    _, output = await asyncio.wait_for(process.communicate(), timeout=15)
    assert process.returncode == 1
    assert b"in use by another process" in output
    assert await nodes.is_ready("n1")


async def test_restart_from_journals_needs_no_quarantine_and_keeps_the_cluster_id_and_data(
    nodes: NodeProcesses,
):
    await nodes.create_namespace_with_retries("kept")
    before = await until(lambda: nodes.cluster_view("n1"))
    assert before.storage == "journal"
    for name in nodes.names:
        await nodes.terminate(name)
        nodes.delete_log(name)
    await nodes.start_all()
    assert await nodes.cluster_id_of("n1") == before.cluster_id
    assert await nodes.term_of("n1") > before.term
    for name in nodes.names:
        assert "quarantine" not in nodes.read_log(name)
    assert "kept" in await nodes.namespaces_on("n3")


async def test_node_with_another_clusters_journal_exits_without_disrupting_others(
    nodes: NodeProcesses, tmp_path_factory
):
    other_folder = tmp_path_factory.mktemp("other-cluster")
    async with three_running_nodes(other_folder, has_journal=True) as other_nodes:
        other_id = await other_nodes.cluster_id_of("n2")
    own_id = await nodes.cluster_id_of("n1")
    assert other_id != own_id

    await nodes.kill("n2")
    replace_folder(nodes.journal_dir("n2"), with_copy_of=other_nodes.journal_dir("n2"))
    log = await nodes.start_and_expect_failure("n2")
    assert f"journal.sqlite belongs to cluster {other_id}, but a majority of the members" in log

    write_took_s = await nodes.create_namespace_with_retries("undisturbed")
    assert write_took_s < 2.0
    assert await nodes.cluster_id_of("n1") == own_id


async def test_node_with_an_outdated_journal_exits_with_advice(nodes: NodeProcesses):
    # n3 runs once without its journal, which therefore lacks the votes and writes of that run.
    await nodes.kill("n3")
    nodes.has_journal = False  # the next start writes settings without a journal
    await nodes.start("n3")
    await nodes.wait_until_ready(["n3"])
    await nodes.create_namespace_with_retries("without-its-journal")
    await nodes.kill("n3")

    nodes.has_journal = True
    log = await nodes.start_and_expect_failure("n3")
    assert "journal.sqlite is outdated: this node has since run with other state" in log
    assert "move the directory aside" in log

    shutil.rmtree(nodes.journal_dir("n3"))
    await nodes.start("n3")
    await nodes.wait_until_ready(nodes.names)


@contextlib.contextmanager
def mounted_small_disk(folder):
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


async def make_leader(nodes: NodeProcesses, name):
    if await nodes.wait_for_leader() != name:
        path = "/v1/cluster/transfer-leadership"
        status, body = await nodes.request_node(name, "POST", path, {"to": name})
        assert status == 200, body
    assert await nodes.wait_for_leader() == name


async def assert_reports_a_full_disk(nodes: NodeProcesses, name):
    status, readiness = await nodes.request_node(name, "GET", "/readyz?verbose=true")
    assert status == 503
    assert b"[-] disk writable" in readiness  # "[-]" marks a failed check
    _, cluster_status = await nodes.request_node(name, "GET", "/v1/cluster")
    assert b"disk is full" in cluster_status
    _, metrics = await nodes.request_node(name, "GET", "/metrics")
    assert b"shard_coordinator_raft_disk_fault 1.0" in metrics
    assert f"disk_refused node={name}" in nodes.read_log(name)


async def test_leader_with_a_full_disk_steps_down_reports_it_and_recovers(
    tmp_path, processes: Processes
):
    nodes = NodeProcesses(tmp_path, processes, has_journal=True)
    with mounted_small_disk(nodes.journal_dir("n1")) as disk:
        async with nodes:
            await make_leader(nodes, "n1")
            fill_disk(disk)
            # n1 acknowledges nothing that it cannot store. The others soon accept the writes.
            namespaces = [f"meanwhile-{number}" for number in range(40)]
            for namespace in namespaces:
                await nodes.create_namespace_with_retries(namespace)
            assert await nodes.wait_for_leader() != "n1"
            await assert_reports_a_full_disk(nodes, "n1")

            (disk / "filler").unlink()
            await nodes.wait_until_ready(nodes.names)
            await until(nodes.replicas_are_equal)
            assert "disk_recovered node=n1" in nodes.read_log("n1")

            # The writes also survive a crash of all nodes.
            await nodes.kill_all()
            await nodes.start_all()
            assert await nodes.namespaces_on("n1") == set(namespaces)
