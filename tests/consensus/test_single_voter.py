"""A cluster of one node commits a proposal at once.

In a larger cluster, the followers' responses trigger the commit. A single voter gets none, and must
not depend on its periodic tick instead.
"""

import asyncio

from tests.consensus.cluster import running_cluster
from tests.waiting import PATIENCE_S


async def test_a_single_voter_commits_without_waiting_for_a_tick():
    async with running_cluster(size=1) as cluster:
        leader = await cluster.wait_for_leader()
        # If a commit needed the timer, `propose` would now never succeed.
        leader._timer.update = lambda: None
        leader._timer.cancel()
        async with asyncio.timeout(PATIENCE_S):
            await leader.propose(b"a")
            await leader.propose(b"b")
        assert cluster.machines["n1"].values == ["a", "b"]
