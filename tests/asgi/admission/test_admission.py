"""The ASGI middleware admits a waiting request only if its shard is still running.

`LocalShards.admit` makes a request wait for its turn on a busy event loop. The shard may begin to
stop after it was woken, which clears its `is_granted` flag.
"""

import asyncio

import pytest

from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.ownership.load import LoadRecorder
from tests.client.handles import running_shard


@pytest.mark.parametrize("is_granted", [True, False])
async def test_a_waiting_request_is_admitted_only_if_no_stop_has_begun(is_granted):
    shard, shard_state, _clock = running_shard()
    # These are the shards of one worker. None of the arguments affects admission.
    shards = LocalShards(
        state=None,
        concurrency=1,
        recorder=LoadRecorder(),
    )
    while shards.turns.try_request(shard):
        pass
    admission = asyncio.create_task(shards.admit(shard, {"type": "http"}))
    await asyncio.sleep(0)
    (waiter,) = shards.turns._queues[shard]
    while not waiter.turn.done():  # noqa: ASYNC110 - until it is woken
        await asyncio.sleep(0)
    assert not admission.done()
    shard_state.is_granted = is_granted
    is_admitted = await admission
    assert is_admitted is is_granted
