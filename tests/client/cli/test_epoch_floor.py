"""`shardctl cluster raise-epoch-floor N` raises every epoch above N, without stopping shards.

Operators use it when a fenced store has seen higher epochs than the cluster now assigns.
"""

import pytest

from shard_coordinator import Executor
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_running_shard_rises_above_the_floor_without_a_restart(
    shardctl, operator, namespace
):
    started, stopped = [], []
    await operator.declare_shards(namespace, ["a"])
    url = (await operator.cluster()).leader_api
    async with Executor(
        [url], namespace=namespace, name="e1", on_start=started.append, on_stop=stopped.append
    ):
        await until(lambda: started)
        floor = started[0].epoch + 1_000
        assert (await shardctl("cluster", "raise-epoch-floor", str(floor), "--dry-run")).status == 0
        # A floor of 0 changes nothing. It shows that the dry run did not either.
        assert (await operator.raise_epoch_floor(0)).next_epoch < floor
        assert (await shardctl("cluster", "raise-epoch-floor", str(floor))).status == 0
        await until(lambda: started[0].epoch > floor)
        assert (len(started), stopped) == (1, [])
        assert (await operator.raise_epoch_floor(floor)).shards == 0  # none is left to raise
        # An implausibly high floor is refused.
        mistyped = await shardctl("cluster", "raise-epoch-floor", str(2 * floor))
        assert mistyped.status != 0
        assert "check the number" in mistyped.err
