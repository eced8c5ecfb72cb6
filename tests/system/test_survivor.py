"""Forced recovery after two of three nodes and their disks are lost, with executors running.

`--force-new-cluster OLD_ID` makes the surviving node continue from its journal under a new cluster
ID, and the two empty nodes then join it.
"""

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.system.cluster import NodeProcesses
from tests.system.recorded_fleet import running_fleet
from tests.waiting import until

LEASE_S = 45.0
"""Outlasts the failure and the recovery, also on a busy machine, so no executor has to stop."""


FORCE = "--force-new-cluster"
RUNBOOK = Path(__file__).parents[2] / "docs/runbook.md"


@pytest.mark.slow
async def test_survivor_keeps_all_shards_and_two_new_members_join_it(tmp_path):
    async with running_fleet(
        tmp_path, executors=3, shards=30, has_routers=False, has_journal=True
    ) as fleet:
        nodes = fleet.nodes
        await fleet.operator.change_policy(fleet.namespace, {"lease_ttl_s": LEASE_S})
        await nodes.create_namespace_with_retries("kept")
        await asyncio.sleep(1.0)  # let each executor renew with the longer lease
        old_cluster_id = await nodes.cluster_id_of("n1")
        executors_and_start_times = fleet.running_shards()
        assert len(executors_and_start_times) == 30
        await until(nodes.replicas_are_equal, within_s=10.0)
        await nodes.kill_all()
        old_journal = shutil.move(nodes.journal_dir("n2"), tmp_path / "old-n2")
        shutil.rmtree(nodes.journal_dir("n3"))
        await check_operator_mistakes_are_rejected(nodes, old_cluster_id)

        # The correct recovery: all three nodes share a new cluster ID, and the data is kept.
        await nodes.start("n1", FORCE, old_cluster_id)
        await nodes.start("n2")
        await nodes.start("n3")
        await nodes.wait_until_ready(nodes.names)
        new_cluster_id = await nodes.cluster_id_of("n1")
        assert new_cluster_id != old_cluster_id
        assert await nodes.cluster_id_of("n2") == await nodes.cluster_id_of("n3") == new_cluster_id
        assert "kept" in await nodes.namespaces_on("n3")
        await until(nodes.replicas_are_equal, within_s=10.0)

        # The new cluster assigns nothing until the old one's leases could have expired.
        await until(fleet.serves_lookups, within_s=2 * LEASE_S)
        assert fleet.running_shards() == executors_and_start_times  # no shard was stopped
        await check_old_journal_is_rejected(nodes, old_journal, old_cluster_id)

        # The option is idempotent, so it may stay on the command line.
        await nodes.kill("n1")
        await nodes.start("n1", FORCE, old_cluster_id)
        await nodes.wait_until_ready(nodes.names)
        assert await nodes.cluster_id_of("n1") == new_cluster_id


@pytest.mark.slow
@pytest.mark.timeout(400)
async def test_the_runbook_recovers_a_cluster_in_which_no_journal_opens(tmp_path):
    section = RUNBOOK.read_text().partition("#### No journal opens")[2]
    commands = section.partition("```bash")[2].partition("```")[0]
    async with running_fleet(
        tmp_path, executors=2, shards=10, has_routers=False, has_journal=True
    ) as fleet:
        nodes = fleet.nodes
        await nodes.create_namespace_with_retries("kept")
        await until(nodes.replicas_are_equal)
        await nodes.terminate("n1")  # this copies the write-ahead file into the main one
        await nodes.start("n1")
        await nodes.wait_until_ready(nodes.names)
        await nodes.create_namespace_with_retries("lost")
        await until(nodes.replicas_are_equal)
        await nodes.kill_all()
        for name in nodes.names:
            (nodes.journal_dir(name) / "journal.sqlite-wal").unlink()
            assert "No journal opens" in await nodes.start_and_expect_failure(name)

        shell = await asyncio.create_subprocess_shell(
            commands, cwd=nodes.journal_dir("n1"), stdout=asyncio.subprocess.PIPE
        )
        cluster_id, _ = await shell.communicate()
        await nodes.start("n1", FORCE, cluster_id.decode().strip())
        for name in ("n2", "n3"):
            shutil.rmtree(nodes.journal_dir(name))
            await nodes.start(name)
        await nodes.wait_until_ready(nodes.names)
        assert {"kept", "lost"}.intersection(await nodes.namespaces_on("n3")) == {"kept"}
        await until(fleet.serves_lookups, within_s=60.0)
        await until(lambda: len(fleet.running_shards()) == 10, within_s=60.0)


async def check_operator_mistakes_are_rejected(nodes: NodeProcesses, old_cluster_id):
    log = await nodes.start_and_expect_failure("n1", FORCE, "mistyped")
    assert f"belongs to cluster {old_cluster_id}, not mistyped" in log
    nodes.has_journal = False  # the next start writes settings without a journal
    log = await nodes.start_and_expect_failure("n3", FORCE, old_cluster_id)
    assert "needs a journal, but storage.dir is empty" in log
    nodes.has_journal = True


async def check_old_journal_is_rejected(nodes: NodeProcesses, old_journal, old_cluster_id):
    """n2 cannot start from its journal of the old cluster, but it can rejoin empty."""
    await nodes.kill("n2")
    shutil.rmtree(nodes.journal_dir("n2"))
    shutil.copytree(old_journal, nodes.journal_dir("n2"))
    log = await nodes.start_and_expect_failure("n2")
    assert (
        f"belongs to cluster {old_cluster_id}, but a majority of the members is in another" in log
    )
    shutil.rmtree(nodes.journal_dir("n2"))
    await nodes.start("n2")
    await nodes.wait_until_ready(nodes.names)
