"""Load estimates survive a leader kill in a cluster of three real processes.

The leader smooths the loads that executors report, and checkpoints them every `PERIOD_S`. The test
changes the reported loads just before the kill. A new leader that restored the checkpoint balances
at once, with estimates that are still nearer to the old loads.
"""

import asyncio
import contextlib

import pytest

from coordinator.core.tracking.loads.checkpoint import PERIOD_S
from shard_coordinator import Executor, Operator
from tests.client.callback_log import noop
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NAMESPACE = "loads"
HEAVY, LIGHT, CHANGED = 4.0, 1.0, 2.0
HORIZON_S = 60.0
SAMPLING_S = HORIZON_S / 2
"""How long a leader without load history collects reports before it balances."""
POLICY = {
    "lease_ttl_s": 3.0,
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0.5,
    "balancer": {"mode": "dry_run", "interval_s": 1.0, "smoothing_horizon_s": HORIZON_S},
}


async def test_a_new_leader_knows_the_loads_that_the_former_one_learned(tmp_path):
    reported = {"heavy": HEAVY, "light": LIGHT}
    async with contextlib.AsyncExitStack() as stack:
        nodes = Nodes(tmp_path, await stack.enter_async_context(Processes(tmp_path)))
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()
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
                    leave_timeout_s=0.5,
                )
            )
        await operator.declare_shards(NAMESPACE, reported)

        async def load_of(key):
            return (await operator.shard(NAMESPACE, key)).load

        async def is_balancing():
            view = await operator.balance(NAMESPACE)
            # `skipped` would hold the reason why the balancer is not running passes.
            return view.last_pass is not None and view.skipped is None

        await until(is_balancing, SAMPLING_S + 30.0)
        await asyncio.sleep(PERIOD_S)  # wait for the next load checkpoint
        before = {key: await load_of(key) for key in reported}
        assert before == {"heavy": pytest.approx(HEAVY), "light": pytest.approx(LIGHT)}

        # A leader without the checkpoint would now see two equal loads.
        reported.update(heavy=CHANGED, light=CHANGED)
        await nodes.kill(await nodes.wait_for_leader())
        # Wait for a new leader. It must balance sooner than one without load history could.
        await nodes.create_namespace_with_retries("after")
        async with asyncio.timeout(SAMPLING_S / 2):
            await until(is_balancing)
        # Each estimate is still nearer to the load before the kill than to `CHANGED`.
        assert await load_of("heavy") > (HEAVY + CHANGED) / 2
        assert await load_of("light") < (LIGHT + CHANGED) / 2
