"""A queued request begins only if its shard still runs."""

import asyncio

import pytest

from shard_coordinator.asgi.exchange import TimeLimits
from shard_coordinator.asgi.local import LocalShards
from shard_coordinator.load import LoadRecorder
from tests.client.test_shard import granted


@pytest.mark.parametrize("is_granted", [True, False])
async def test_a_waiting_request_is_admitted_only_if_no_stop_has_begun(is_granted):
    shard, state, _ = granted()
    shards = LocalShards(None, TimeLimits(None, 30.0), 1, LoadRecorder())
    admission = asyncio.create_task(shards.admit(shard))
    await asyncio.sleep(0)
    assert not admission.done()
    state.is_granted = is_granted
    assert await admission is is_granted
