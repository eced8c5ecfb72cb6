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
    """Records poll responses. Polls get the kinds of response in `kinds`, in rotation."""

    def __init__(self, cluster, kinds):
        self.inner = cluster.transport()
        self.close = self.inner.close
        self.kinds = cycle(kinds)
        self.poll_responses = []

    async def request(self, method, url, *, headers, **options):
        is_poll = "/assignments" in url
        if is_poll and next(self.kinds) == "full set":
            del headers["Prefer"]
        response = await self.inner.request(method, url, headers=headers, **options)
        if is_poll and response.status == 200:
            self.poll_responses.append(json.loads(response.body))
        return response


def kind_of(poll_response):
    return "delta" if "removed" in poll_response else "full set"


@pytest.mark.heavy
@pytest.mark.parametrize("kinds", [["delta"], ["full set"], ["delta", "full set"]], ids=", ".join)
async def test_shards_move_away_and_back(kinds):
    callbacks = {"on_start": noop, "on_stop": noop}
    async with LocalCluster(shard_count=20, policy={"balancer": {"mode": "on"}}) as cluster:
        transport = RecordingTransport(cluster, kinds)
        async with cluster.executor("a", transport=transport, **callbacks) as first:
            await asyncio.sleep(30)  # "a" starts all shards
            transport.poll_responses.clear()
            # The balancer moves half of the shards to "b". They return when "b" leaves.
            async with cluster.executor("b", **callbacks) as second:
                await asyncio.sleep(120)
                assert len(first.running()) == len(second.running()) == 10
                assert not first.running().keys() & second.running().keys()
            await asyncio.sleep(10)
            assert len(first.running()) == 20
            assert {kind_of(response) for response in transport.poll_responses} == set(kinds)
            # No delta lists more than the 10 shards that moved.
            deltas = [body for body in transport.poll_responses if kind_of(body) == "delta"]
            assert all(len(delta["assignments"]) <= 10 for delta in deltas)
