"""An in-process cluster whose replicas can be made to differ, to test how that is detected.

It uses a bug of earlier releases, whose `ExpireActions` log entry does not name the pins that
expire. A node then expires them in the order of an index, and that order changes when the node
restarts from a snapshot.

Nodes compare their states in *rounds*: they hash the state at the same log entry and exchange the
hashes. `FORMATS` are the log formats that the current version reads.
"""

import asyncio
import shutil

from msgspec.structs import replace

from coordinator.config.settings import StorageSettings
from coordinator.core import commands
from coordinator.store.codec import FORMATS
from tests.api.client import api_client
from tests.claim_window import close_claim_window
from tests.client.cli_run import run_shardctl
from tests.mixed_versions import MixedVersionCluster
from tests.store.encoding import encode_entry
from tests.waiting import until

JOBS = "/v1/namespaces/jobs"
HOUR_MS = 3_600_000


class DivergingCluster(MixedVersionCluster):
    """Three nodes with journals, led by n1, and two executors."""

    def __init__(self, folder):
        super().__init__()
        for name, settings in self.settings.items():
            self.settings[name] = replace(settings, storage=StorageSettings(dir=str(folder / name)))

    async def start_with_two_executors(self, n3_formats=FORMATS):
        """Start the nodes, create the namespace "jobs" and join the executors e1 and e2."""
        for name, formats in (("n1", FORMATS), ("n2", FORMATS), ("n3", n3_formats)):
            await self.start_node(name, formats)
        for name in self.nodes:
            await self.wait_until_ready(name)
        await self.transfer_leadership_to("n1")
        policy = {"initial_hold_s": 0, "lease_ttl_s": 300}
        response = await self.request("n1", "PUT", JOBS, {"kind": "open", "policy": policy})
        assert response.status == 201
        await close_claim_window(self.nodes.values(), "jobs")
        async with api_client(self.nodes["n1"]) as caller:
            await caller.join(JOBS, "e1", "e2")
        # Pause the balancer, so that it moves no shards during the test.
        await self.request("n1", "POST", f"{JOBS}/balance/pause", {})

    def jobs_replica(self, name):
        """Return a node's replica of the namespace "jobs"."""
        return self.nodes[name].store.state.namespaces["jobs"]

    def comparison(self, name):
        """Return a node's latest round.

        `reports` has the hashes, `matches` says for each peer whether its hash was equal, and
        `differing` lists the peers whose hash was not.
        """
        return self.nodes[name].store.comparison

    async def pin_shards_to_e1(self, count):
        """Pin shards to e1 for an hour, and return when the pins expire."""
        until_ms = self.jobs_replica("n1").info.created_at_ms + HOUR_MS
        # The index of expiring pins gets this reversed order, which a snapshot does not preserve.
        keys = [f"k{number}" for number in reversed(range(count))]
        # Add the expiry only after the shards are assigned, because assigning reorders that index.
        # The route /import creates or updates many shards at once.
        for fields in ({"pin": "e1"}, {"pin": "e1", "pin_until_ms": until_ms}):
            for start in range(0, count, 500):
                body = {"shards": [{"key": key, **fields} for key in keys[start : start + 500]]}
                assert (await self.request("n1", "POST", f"{JOBS}/import", body)).status == 200
            await until(lambda: len(self.jobs_replica("n1").owned("e1")) == count)
        return until_ms

    async def restart_from_snapshot(self, name, formats=FORMATS):
        """Let a node catch up with n1 and take a snapshot, and restart it with these formats."""
        consensus = self.nodes[name].consensus
        index = self.nodes["n1"].consensus.status().applied_index
        await until(lambda: consensus.status().applied_index >= index)
        consensus.take_snapshot()
        await until(lambda: consensus.status().snapshot_index >= index)
        await self.restart_node(name, formats)

    async def diverge_by_expiring_pins(self, restarted):
        """Expire eight pins with the entry of earlier releases, which can make replicas differ.

        The nodes in `restarted` first restart from a snapshot.
        """
        until_ms = await self.pin_shards_to_e1(count=8)
        for name in restarted:
            await self.restart_from_snapshot(name)
        await self.transfer_leadership_to("n1")
        command = commands.ExpireActions(namespace="jobs", at_ms=until_ms)
        await self.nodes["n1"].consensus.propose(encode_entry(command))

    async def empty_and_restart(self, name):
        """Follow the runbook: restart the node without its journal, so that it catches up."""
        await self.stop_node(name)
        shutil.rmtree(self.settings[name].storage.dir)
        await self.start_node(name, FORMATS)
        await until(lambda: self.leader() and self.comparison(self.leader()).matches.get(name))

    async def wait_for_equal_hashes(self):
        """Wait until every node has found both peers equal in a new round."""
        rounds = {self.comparison(name).round for name in self.nodes}

        def is_equal(comparison):
            return (
                comparison.round not in rounds
                and len(comparison.reports) == 3
                and not comparison.differing
            )

        await until(lambda: all(is_equal(self.comparison(name)) for name in self.nodes))

    async def wait_for_mismatch(self, name):
        """Wait until a node has found a peer with another hash in a new round."""
        comparison = self.comparison(name)
        former = comparison.round

        def has_mismatch():
            digests = {report.digest for report in comparison.reports.values()}
            return comparison.round != former and name in comparison.reports and len(digests) > 1

        await until(has_mismatch)

    async def run_cluster_check(self):
        """Run `shardctl cluster check`, which reports the problems of a cluster."""
        url = self.settings["n1"].api_url
        return await asyncio.to_thread(run_shardctl, "--endpoints", url, "cluster", "check")

    async def http_status(self, name, path):
        return (await self.request(name, "GET", path)).status
