"""All nodes are restarted from outdated copies of their journals, while released executors run.

A *journal* is a node's folder of Raft state. The copies predate a drain of executor "a", so they
name the wrong owners. The cluster must notice that it has lost state, take a new cluster ID so that
routers reload, and leave the shards running on "b".

The nodes run the current code. `ReleasedClients` runs the executors "a" and "b" of each earlier
release in the namespace "jobs", and declares shards until it is stopped. `release_dir` holds that
release's source.
"""

import shutil

import pytest

from shard_coordinator import Operator, Router
from tests.compat.released_programs import JOBS_NAMESPACE_SETTINGS, ReleasedClients
from tests.system.cluster import NodeProcesses
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


async def restart_and_save_journals(nodes: NodeProcesses, copies):
    await nodes.kill_all()
    for name in nodes.names:
        shutil.copytree(nodes.journal_dir(name), copies / name)
    await nodes.start_all()


async def restart_from_saved_journals(nodes: NodeProcesses, copies):
    await nodes.kill_all()
    for name in nodes.names:
        shutil.rmtree(nodes.journal_dir(name))
        shutil.copytree(copies / name, nodes.journal_dir(name))
        await nodes.start(name)


async def test_executors_keep_their_shards_and_routers_reload(tmp_path, processes, release_dir):
    copies = tmp_path / "copies"
    clients = ReleasedClients(release_dir, tmp_path, processes)
    async with NodeProcesses(
        tmp_path, processes, has_journal=True, extra_settings=JOBS_NAMESPACE_SETTINGS
    ) as nodes:
        await clients.start(nodes.urls)
        await clients.wait_for_more_shards()
        await clients.stop_declaring_shards()
        async with Operator(nodes.urls) as operator:  # a busy machine starts nodes in over 10 s
            await operator.change_policy("jobs", {"lease_ttl_s": 20})
        await until(nodes.replicas_are_equal)
        await restart_and_save_journals(nodes, copies)

        async with Operator(nodes.urls) as operator, Router(nodes.urls, namespace="jobs") as router:
            # Move every shard to "b", and wait until all run again. The copies do not know of this.
            await operator.drain_executor("jobs", "a", reason="lost", force=True)
            await until(
                lambda: {owner.executor for owner in router.owners().values()} == {"b"}, within_s=60
            )
            owners, cluster_id = router.owners(), router.cursor.cluster_id
            await until(
                lambda: len(clients.started_keys()) - len(clients.stopped_keys()) == len(owners)
            )
            stops = clients.stopped_keys()

            await restart_from_saved_journals(nodes, copies)
            await until(lambda: router.cursor.cluster_id != cluster_id, within_s=60)
            for key, owner in owners.items():
                assert router.owners()[key].executor == "b"
                assert router.owners()[key].epoch >= owner.epoch
            assert clients.stopped_keys() == stops
