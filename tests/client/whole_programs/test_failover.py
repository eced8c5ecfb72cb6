"""Leader changes in a real three-node cluster do not affect executors and routers.

`three_nodes` runs the nodes in this process, with an open namespace named `NAMESPACE`. `on_lease`
reports each new lease state. `len(router)` is the number of shards in the router's table.
"""

import asyncio

import pytest

from shard_coordinator import LeaseState, Operator, Router
from tests.client.callback_log import CallbackLog
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long


async def test_leadership_goes_to_the_node_that_was_named(three_nodes):
    async with Operator(three_nodes.endpoints) as operator:
        before = await operator.cluster()
        target = next(node.node for node in before.nodes if node.node != before.leader)
        await operator.transfer_leadership(target)
        await operator.create_namespace("after", kind="open")  # writes still succeed
        await until(lambda: three_nodes.nodes[target].leader.is_leading)
        assert (await operator.cluster()).leader == target


async def test_losing_the_leader_interrupts_no_shard_or_lookup(three_nodes):
    callback_log, endpoints = CallbackLog(), three_nodes.endpoints
    states = []
    async with (
        Operator(endpoints) as operator,
        Router(endpoints, namespace=NAMESPACE) as router,
        callback_log.new_executor(endpoints, NAMESPACE, "e1", on_lease=states.append) as executor,
    ):
        # A lease that outlives an election by far: two cores may be busy with other tests.
        await operator.change_policy(NAMESPACE, {"lease_ttl_s": 6.0})
        await operator.declare_shards(NAMESPACE, ["a", "b"])
        await until(lambda: len(executor.running()) == 2 and len(router) == 2)
        await asyncio.sleep(0.5)  # a heartbeat under the new lease
        leader = (await operator.cluster()).leader
        await three_nodes.stop(leader)
        # "c" is a new shard, so this lookup needs the next leader.
        assert (await router.lookup("c", timeout_s=10)).executor == "e1"
        await until(lambda: set(executor.running()) == {"a", "b", "c"})
        await until(lambda: executor.lease_state is LeaseState.CONNECTED)
        assert LeaseState.LOST not in states
        assert callback_log.stopped_keys() == []
        await until(lambda: router.owner("c") is not None)
        await until(lambda: not router.is_stale)
