"""`shardctl cluster raise-epoch-floor N` raises every epoch above N, without stopping shards.

Operators use it when a store that rejects former owners has seen higher epochs than the cluster now
assigns, and so rejects the current owners too.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.
"""

import pytest

from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_running_shard_rises_above_the_floor_without_a_restart(
    shardctl, new_executor, operator, namespace
):
    started, stopped = [], []
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1", on_start=started.append, on_stop=stopped.append):
        await until(lambda: started)
        (shard,) = started
        floor = shard.epoch + 1_000
        assert (await shardctl(f"cluster raise-epoch-floor {floor} --dry-run")).status == 0
        # A floor of 0 changes nothing. It shows that the dry run did not either.
        assert (await operator.raise_epoch_floor(0)).next_epoch < floor
        assert (await shardctl(f"cluster raise-epoch-floor {floor}")).status == 0
        await until(lambda: shard.epoch > floor)
        assert len(started) == 1
        assert stopped == []
        assert (await operator.raise_epoch_floor(floor)).shards == 0  # none is left to raise
        # An implausibly high floor is refused.
        mistyped = await shardctl(f"cluster raise-epoch-floor {2 * floor}")
        assert mistyped.status != 0
        assert "check the number" in mistyped.err
