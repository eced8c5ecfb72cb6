"""An executor follows its assignments whether its polls return deltas or full sets.

It asks for deltas with the `Prefer` header, which an older node ignores. Only a delta has the field
"removed". The test runs a real node on virtual time.
"""

import asyncio
import json
from itertools import cycle

import pytest

from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop


class RecordingTransport:
    """Records assignment responses. Polls keep or lose `Prefer` as `keeps_header` cycles."""

    def __init__(self, cluster, keeps_header):
        self.inner, self.keeps_header, self.bodies = cluster.transport(), cycle(keeps_header), []
        self.close = self.inner.close

    async def request(self, method, url, *, headers, **options):
        if "/assignments" in url and not next(self.keeps_header):
            del headers["Prefer"]
        response = await self.inner.request(method, url, headers=headers, **options)
        if "/assignments" in url and response.status == 200:
            self.bodies.append(json.loads(response.body))
        return response


@pytest.mark.parametrize(
    "keeps_header", [(True,), (False,), (True, False)], ids=["deltas", "full sets", "alternating"]
)
async def test_shards_move_away_and_back(keeps_header):
    callbacks = {"on_start": noop, "on_stop": noop}
    async with LocalCluster(shard_count=20, policy={"balancer": {"mode": "on"}}) as cluster:
        transport = RecordingTransport(cluster, keeps_header)
        async with cluster.executor("a", transport=transport, **callbacks) as first:
            await asyncio.sleep(30)
            transport.bodies.clear()
            # The balancer moves half of the shards to "b". They return when "b" leaves.
            async with cluster.executor("b", **callbacks) as second:
                await asyncio.sleep(120)
                assert len(first.running()) == len(second.running()) == 10
                assert not first.running().keys() & second.running().keys()
            await asyncio.sleep(10)
            assert len(first.running()) == 20
            # Deltas came if the header was kept, and full sets if not. No delta lists more than the
            # 10 shards that moved.
            assert {"removed" in body for body in transport.bodies} == set(keeps_header)
            assert all(
                len(body["assignments"]) <= 10 for body in transport.bodies if "removed" in body
            )
