"""A shard whose reported memory fits on no executor is still started again.

Only a running shard reports its memory, so one that last reported more than any `max_memory` would
stay unassigned forever. The leader therefore resets the recorded figure: at once if it saw the
shard outgrow its executor, and otherwise, as after an election, after `RESET_INTERVAL_S`.
`LocalCluster` runs the real API, leader and kit in virtual time.
"""

import pytest

from coordinator.core.placement.pools_and_ceilings import RESET_INTERVAL_S
from shard_coordinator.testing import LocalCluster


@pytest.mark.heavy
@pytest.mark.parametrize(("has_election", "wait_s"), [(False, 20), (True, RESET_INTERVAL_S + 20)])
async def test_an_outgrown_shard_runs_after_a_redeploy(has_election, wait_s):
    def executor_reporting(name, *, memory):
        """An executor with a ceiling of 100, on which the shard reports this much memory."""

        async def start(shard):
            shard.set_memory(memory)

        async def stop(_):
            pass

        return cluster.executor(name, max_memory=100, on_start=start, on_stop=stop)

    async with LocalCluster(shard_count=1) as cluster:
        # The only shard, "0", reports 150 against a ceiling of 100. Then its executor leaves.
        async with executor_reporting("old", memory=150):
            await cluster.advance(20)  # time to start the shard and report its memory
        if has_election:
            await cluster.elect()
        async with executor_reporting("new", memory=5) as new:
            await cluster.advance(wait_s)
            # The shard runs on "new", although its last reported memory did not fit there, and
            # nothing is left for an operator to do.
            assert list(new.running()) == ["0"]
            assert not [hold for hold in await cluster.operator().holds() if hold.needs_attention]
