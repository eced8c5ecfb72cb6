"""A single voter gets no responses, which trigger the commits of a larger cluster."""

import asyncio

from tests.consensus.cluster import cluster


async def test_a_single_voter_commits_without_waiting_for_a_tick():
    async with cluster(1) as nodes:
        leader = await nodes.elected()
        leader._timer.cancel()
        async with asyncio.timeout(30):
            assert [await leader.propose(value) for value in (b"a", b"b")] == [1, 2]
