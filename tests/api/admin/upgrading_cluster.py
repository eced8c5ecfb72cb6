"""A cluster of three real nodes whose third node is upgraded late.

A *log format* is a version of the encoding of Raft entries. The leader may write a newer one only
once every member can read it. Tests use this cluster to try a feature that needs a newer format
before and after the last node's upgrade. `FORMATS` stands for the current version of a node, and
`OLD_VERSION` for one that reads only format 1.
"""

import copy

from coordinator.store import codec
from tests.api.nodes import cluster_settings
from tests.mixed_versions import OLD_VERSION, MixedVersionCluster
from tests.waiting import until

FORMATS = copy.copy(codec.FORMATS)
FORMATS.base = codec.FORMAT  # so that the released formats stand in for future ones
JOBS = "/v1/namespaces/jobs"
"""The URL path of the cluster's namespace."""


class UpgradingCluster(MixedVersionCluster):
    """n1 and n2 read all current log formats. n3 begins on a version that reads only 1."""

    async def start_with_old_n3_stopped(self, policy_toml="{}"):
        """Form the cluster with the open namespace `jobs`, then stop n3. n1 is the leader."""
        toml = f'[namespaces.jobs]\nkind = "open"\npolicy = {policy_toml}'
        for settings in cluster_settings(count=3, extra_toml=toml):
            self.settings[settings.node.name] = settings
        for name in ("n1", "n2"):
            await self.start_node(name, FORMATS)
        await self.start_node("n3", OLD_VERSION)  # a new cluster needs every member once
        await until(lambda: "jobs" in self.state.namespaces)
        await self.wait_until_ready_at_the_old_format()
        await self.transfer_leadership_to("n1")
        await self.stop_node("n3")

    async def wait_until_ready_at_the_old_format(self):
        try:
            for name in self.nodes:
                await self.wait_until_ready(name)
        finally:  # a wrongly raised format keeps n3 out, so report it instead of the timeout
            assert self.state.format == OLD_VERSION.newest

    async def upgrade_n3(self):
        """Start n3 on the current version, and wait until the newest format may be written."""
        await self.start_node("n3", FORMATS)
        await until(lambda: self.nodes["n1"].consensus.format_for_all == FORMATS.newest)

    async def patch_jobs_policy(self, **policy):
        """Ask the leader to change these fields of the policy, and return its response."""
        return await self.request("n1", "PATCH", JOBS, {"policy": policy})

    @property
    def state(self):
        """The replicated state on n1."""
        return self.nodes["n1"].store.state

    @property
    def jobs_policy(self):
        return self.state.namespaces["jobs"].info.policy
