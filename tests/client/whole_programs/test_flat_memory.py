"""Nothing on a node or in the kit grows with the number of keys or executor names ever seen.

The test runs rounds on a `LocalCluster`, an in-process coordinator on virtual time. Each round uses
new shard keys or executor names, which then disappear. After each round, the test counts the items
in every container that the node or a client can reach. A container that keeps growing is a leak.
"""

import asyncio
import gc
import itertools
import logging
import types
from collections import Counter, deque

import pytest

from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop
from tests.client.sample_service import SampleService

USES_PER_ROUND = 32
CONCURRENT_USES = 8
# Some histories grow by design, up to a limit. With these limits they are full after one round.
SMALL_HISTORY_LIMITS = {
    "coordinator.core.model.events.EVENTS_MAX": 16,
    "coordinator.core.model.ownership_history.HISTORY_MAX": 16,
    "coordinator.core.state.assignments.LOGGED_KEYS_MAX": 200,
    "coordinator.core.state.namespace.CLOSED_MAX": 16,
    "coordinator.core.state.namespace.DEPARTED_MAX": 16,
    "coordinator.core.tracking.admission.executor_limit.MEMORY_S": 5,
    "coordinator.core.failures.trackers.crashes.CRASHES_MAX": 4,
    "coordinator.core.failures.trackers.successions.CRASHED_MAX": 4,
    "shard_coordinator.executor.shards.local_shard.RELEASED_MAX": 4,
    "shard_coordinator.routing.table.DEPARTED_MAX": 2,
}
# Idle shards and leases end quickly, and failover pauses only if every executor is silent.
POLICY = {
    "idle_shard_ttl_s": 1,
    "lease_ttl_s": 2,
    "heartbeat_interval_s": 0.5,
    "mass_failure_ratio": 1,
    "balancer": {"mode": "on", "interval_s": 5},
}
CONTAINER_TYPES = (dict, list, set, frozenset, tuple, deque)
# These would lead the count to the rest of the process, or to the test's own records.
SKIPPED_TYPES = (
    type,
    types.ModuleType,
    types.FunctionType,
    logging.Logger,
    asyncio.AbstractEventLoop,
    asyncio.Task,
    SampleService,
)


def attribute_names(value):
    names = list(getattr(value, "__dict__", ()))
    for base in type(value).__mro__:
        names += [name for name in getattr(base, "__slots__", ()) if not name.startswith("__")]
    return names


def count_items(*roots):
    """Count the items of all reachable containers, by the "Class.attribute" that holds them."""
    counts, visited = Counter(), set()
    stack = [(root, "") for root in roots]
    while stack:
        value, label = stack.pop()
        if id(value) in visited or isinstance(value, SKIPPED_TYPES):
            continue
        visited.add(id(value))
        names = []
        if isinstance(value, CONTAINER_TYPES):
            counts[label] += len(value)
        else:
            names = attribute_names(value)
        if names:
            class_name = type(value).__name__
            stack += [(getattr(value, name, None), f"{class_name}.{name}") for name in names]
        else:
            # The contents of a container, or of an object without attributes, keep its label.
            stack += [(item, label) for item in gc.get_referents(value)]
    return counts


async def use_new_key(_cluster, process, number):
    """Send a request, which creates a shard. Every third retires it; the others end when idle."""
    await process.send_request(f"key-{number}", work_s=0.6, finish=number % 3 == 0)


async def use_new_executor_name(cluster, process, number):
    """Run an executor briefly, create two shards meanwhile, and end it in one of three ways."""
    name = f"executor-{number}"
    ending = ("leave", "announce a restart", "lose the network")[number % 3]

    async def report_usage(shard):
        shard.set_load(number % 5)
        shard.set_memory(3)

    async with cluster.executor(
        name,
        on_start=report_usage,
        on_stop=noop,
        # Each executor also has a new version and zone, which the node must forget with it.
        version=str(number),
        zone=name,
        back_within_s=None if ending == "leave" else 1,
        leave_timeout_s=1,
    ):
        await asyncio.gather(*(process.router.lookup(f"{key}-{number}") for key in ("a", "b")))
        await asyncio.sleep(0.7)
        if ending == "lose the network":
            cluster.cut(name)
    cluster.heal(name)


@pytest.mark.heavy
@pytest.mark.parametrize("use", [use_new_key, use_new_executor_name])
async def test_memory_stays_flat(use, monkeypatch):
    for name, limit in SMALL_HISTORY_LIMITS.items():
        monkeypatch.setattr(name, limit)
    numbers = itertools.count()
    async with (
        LocalCluster(policy=POLICY) as cluster,
        SampleService(cluster).run_process("a") as process,  # an executor and a router
    ):
        node = cluster._node
        # The history of routing changes has a limit too, which is not a module constant.
        node.state.namespaces[cluster.namespace].ring._names_max = 128

        async def run_round():
            for _ in range(USES_PER_ROUND // CONCURRENT_USES):
                batch = itertools.islice(numbers, CONCURRENT_USES)
                await asyncio.gather(*(use(cluster, process, number) for number in batch))
            await cluster.advance(10)  # the round's shards and leases end

        async def count_after_round():
            await run_round()
            gc.collect()
            return count_items(node, process)

        await run_round()  # fills the histories
        first, second, third = [await count_after_round() for _ in range(3)]
    # The count reached the internals of the node, the router and the load recorder.
    assert {"EventRing._routine", "RoutingTable._executors", "LoadRecorder._handles"} <= set(third)
    # A leak is a container that grew in both rounds, by at least one item per four uses.
    leaks = {
        label: (first[label], second[label], third[label])
        for label in third
        if min(second[label] - first[label], third[label] - second[label]) >= USES_PER_ROUND // 4
    }
    assert leaks == {}
