"""All nodes are restarted from outdated copies of their journals, while released executors run.

The copies predate a drain of executor "a", so they name the wrong owners. The cluster must notice
that it has lost state, take a new cluster ID so that routers reload, and leave the shards running
on "b". The nodes run the current code, and the executors that of each earlier release.

A *journal* is a node's folder of Raft state, and `Nodes` runs three node processes. `release` is a
release's unpacked source. `ReleasedClients` runs its executors "a" and "b" in the namespace "jobs",
and a *traffic* process that declares shards until it is stopped. `clients.events(kind)` lists the
key of every "start" or "stop" that the executors have logged.
"""

import shutil

import pytest

from shard_coordinator import Operator, Router
from tests.compat import test_rolling_upgrade as upgrade
from tests.rig.nodes import Nodes
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# Fixtures of the rolling upgrade test.
version, release, processes = upgrade.version, upgrade.release, upgrade.processes


async def test_executors_keep_their_shards_and_routers_reload(tmp_path, processes, release):
    nodes = Nodes(tmp_path, processes, has_journal=True, extra_settings=upgrade.SETTINGS)

    async def restart(copy):
        """Kill all nodes, call `copy(journal, saved)` for each, and start them again."""
        for name in nodes.names:
            await nodes.kill(name)
        for name in nodes.names:
            copy(nodes.journal_dir(name), tmp_path / f"copy-{name}")
            await nodes.start(name)

    def put_back(journal, saved):
        shutil.rmtree(journal)
        shutil.copytree(saved, journal)

    try:
        await nodes.start_all()
        urls, clients = list(nodes.api_urls.values()), upgrade.ReleasedClients(tmp_path, processes)
        await clients.start(release, urls)
        await clients.wait_for_progress()
        await clients.stop_traffic()
        await restart(shutil.copytree)  # saves the copies
        await nodes.wait_until_ready(nodes.names)
        async with Operator(urls) as operator, Router(urls, namespace="jobs") as router:
            # Move every shard to "b". The copies do not know of this.
            await operator.drain_executor("jobs", "a", reason="lost", force=True)
            await until(
                lambda: {owner.executor for owner in router.owners().values()} == {"b"}, within_s=60
            )
            before, cluster_id = router.owners(), router.cursor.cluster_id
            # Wait until every shard is running again.
            await until(
                lambda: len(clients.events("start")) - len(clients.events("stop")) == len(before)
            )
            stops = clients.events("stop")
            # Restart from the outdated copies. The router reloads, and no shard stops or moves.
            await restart(put_back)
            await until(lambda: router.cursor.cluster_id != cluster_id, within_s=60)
            for key, owner in before.items():
                assert router.owners()[key].executor == "b"
                assert router.owners()[key].epoch >= owner.epoch
            assert clients.events("stop") == stops
    finally:
        await nodes.close_connections()
