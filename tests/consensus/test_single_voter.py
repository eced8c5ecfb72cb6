"""A cluster of one node commits a proposal at once.

In a larger cluster, the followers' responses trigger the commit. A single voter gets none, and must
not depend on its periodic tick instead.
"""

import asyncio

from tests.consensus.cluster import running_cluster


async def test_a_single_voter_commits_without_waiting_for_a_tick():
    async with running_cluster(size=1) as nodes:
        leader = await nodes.wait_for_leader()
        leader._timer.cancel()  # no more ticks
        async with asyncio.timeout(30):
            # The positions of the values.
            assert [await leader.propose(value) for value in (b"a", b"b")] == [1, 2]
