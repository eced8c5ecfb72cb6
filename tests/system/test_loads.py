"""Load estimates survive a leader kill in a cluster of three real processes.

The leader smooths the loads that executors report, and checkpoints them periodically. The test
changes the reported loads just before the kill. A new leader that restored the checkpoint balances
at once, with estimates that are still nearer to the old loads.
"""

import asyncio
import contextlib

import pytest

from coordinator.core.tracking.loads.checkpoint import PERIOD_S as CHECKPOINT_PERIOD_S
from shard_coordinator import Executor, Operator
from tests.client.callback_log import noop
from tests.system.cluster import three_running_nodes
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NAMESPACE = "loads"
HEAVY_LOAD = 4.0
LIGHT_LOAD = 1.0
LOAD_AFTER_CHANGE = 2.0
SMOOTHING_HORIZON_S = 60.0
SAMPLING_S = SMOOTHING_HORIZON_S / 2
"""How long a leader without load history collects reports before it balances."""
POLICY = {
    "lease_ttl_s": 3.0,
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0.5,
    "balancer": {"mode": "dry_run", "interval_s": 1.0, "smoothing_horizon_s": SMOOTHING_HORIZON_S},
}


async def test_a_new_leader_knows_the_loads_that_the_former_one_learned(tmp_path):
    reported = {"heavy": HEAVY_LOAD, "light": LIGHT_LOAD}
    async with contextlib.AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(three_running_nodes(tmp_path))
        operator = await stack.enter_async_context(Operator(nodes.urls))
        await operator.create_namespace(NAMESPACE, kind="open", policy=POLICY)
        for number in (1, 2):
            await stack.enter_async_context(
                Executor(
                    nodes.urls,
                    namespace=NAMESPACE,
                    name=f"e{number}",
                    on_start=noop,
                    on_stop=noop,
                    loads=lambda: reported,
                )
            )
        await operator.declare_shards(NAMESPACE, reported)

        async def estimated_load(key):
            return (await operator.shard(NAMESPACE, key)).load

        async def is_balancing():
            view = await operator.balance(NAMESPACE)
            # `skipped` would hold the reason why the balancer is not running passes.
            return view.last_pass is not None and view.skipped is None

        await until(is_balancing, SAMPLING_S + 30.0)
        await asyncio.sleep(CHECKPOINT_PERIOD_S)
        before = {key: await estimated_load(key) for key in reported}
        assert before == {"heavy": pytest.approx(HEAVY_LOAD), "light": pytest.approx(LIGHT_LOAD)}

        # A leader without the checkpoint would now see two equal loads.
        reported.update(heavy=LOAD_AFTER_CHANGE, light=LOAD_AFTER_CHANGE)
        await nodes.kill(await nodes.wait_for_leader())
        # Wait for a new leader. It must balance sooner than one without load history could.
        await nodes.create_namespace_with_retries("after-the-election")
        async with asyncio.timeout(SAMPLING_S / 2):
            await until(is_balancing)
        # Each estimate is still nearer to the load before the kill than to `LOAD_AFTER_CHANGE`.
        assert await estimated_load("heavy") > (HEAVY_LOAD + LOAD_AFTER_CHANGE) / 2
        assert await estimated_load("light") < (LIGHT_LOAD + LOAD_AFTER_CHANGE) / 2
