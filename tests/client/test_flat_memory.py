"""Nothing on a node or in the kit grows with the number of keys or executor names ever seen.

The test runs four rounds on a `LocalCluster`, each with 32 new shard keys or executor names that
then disappear. After each round it counts the items in every container that the node or a client
can reach. `LIMITS` shrinks the bounded logs, so that they are full after the first round.

`process` is one process of the sample service in `rooms.py`, with an executor and a router.
`process.call(key)` sends a request, which creates the shard. `cluster.cut(name)` drops an
executor's requests until `heal`, and `cluster._node` is the in-process coordinator.
"""

import asyncio
import gc
import itertools
import logging
import types
from collections import Counter, deque

import pytest

from shard_coordinator.testing import LocalCluster
from tests.client.rooms import Service

PER_ROUND = 32
LIMITS = {
    "coordinator.core.model.events.EVENTS_MAX": 16,
    "coordinator.core.model.ownership_history.HISTORY_MAX": 16,
    "coordinator.core.state.assignments.LOGGED_KEYS_MAX": 200,
    "coordinator.core.state.namespace.CLOSED_MAX": 16,
    "coordinator.core.tracking.admission.MEMORY_S": 5,
    "coordinator.core.tracking.failures.crashes.CRASHES_MAX": 4,
    "shard_coordinator.executor.local_shard.RELEASED_MAX": 4,
    "shard_coordinator.table.DEPARTED_MAX": 2,
}
# Idle shards and leases end quickly, and failover pauses only if every executor is silent.
POLICY = {
    "idle_shard_ttl_s": 1,
    "lease_ttl_s": 2,
    "heartbeat_interval_s": 0.5,
    "mass_failure_ratio": 1,
    "balancer": {"mode": "on", "interval_s": 5},
}
CONTAINERS = (dict, list, set, frozenset, tuple, deque)
NOT_TRAVERSED = (
    *(type, types.ModuleType, types.FunctionType, logging.Logger),
    *(asyncio.AbstractEventLoop, asyncio.Task, Service),
)


def count_items(*roots):
    """Count the items of all reachable containers, by the attribute that holds them."""
    counts, seen, stack = Counter(), set(), [(root, "") for root in roots]
    while stack:
        value, holder = stack.pop()
        if id(value) in seen or isinstance(value, NOT_TRAVERSED):
            continue
        seen.add(id(value))
        kind = type(value)
        if isinstance(value, CONTAINERS):
            counts[holder] += len(value)
            stack += [(item, holder) for item in gc.get_referents(value)]
            continue
        # For an object, visit its attributes, and label each as "Class.attribute".
        slots = (name for base in kind.__mro__ for name in getattr(base, "__slots__", ()))
        names = [*getattr(value, "__dict__", ()), *(n for n in slots if not n.startswith("__"))]
        parts = [(getattr(value, name, None), f"{kind.__name__}.{name}") for name in names]
        stack += parts or [(item, holder) for item in gc.get_referents(value)]
    return counts


async def use_new_key(_cluster, process, number):
    """Call a new shard. Every third one is finished explicitly; the others end when idle."""
    await process.call(f"key-{number}", work_s=0.6, finish=number % 3 == 0)


async def use_new_executor_name(cluster, process, number):
    """Run an executor that leaves, announces a restart, or is cut off."""

    async def start(shard):
        shard.set_load(number % 5)
        shard.set_memory(3)

    async def stop(_):
        pass

    name = f"executor-{number}"
    # By `number % 3`: 0 leaves for good, 1 announces a restart, and 2 is also cut off first.
    options = {"version": str(number), "zone": name, "back_within_s": 1 if number % 3 else None}
    async with cluster.executor(name, on_start=start, on_stop=stop, leave_timeout_s=1, **options):
        await asyncio.gather(*(process.router.lookup(f"{key}-{number}") for key in "ab"))
        await asyncio.sleep(0.7)
        if number % 3 == 2:
            cluster.cut(name)
    cluster.heal(name)


@pytest.mark.parametrize("use", [use_new_key, use_new_executor_name])
async def test_memory_stays_flat(use, monkeypatch):
    for name, limit in LIMITS.items():
        monkeypatch.setattr(name, limit)
    numbers, rounds = itertools.count(), []
    async with LocalCluster(policy=POLICY) as cluster, Service(cluster).process("a") as process:
        # Shrink the history of routing changes too, which is not a module constant.
        cluster._node.state.namespaces["test"].ring._names_max = 128
        for _ in range(4):
            for _ in range(PER_ROUND // 8):
                await asyncio.gather(*(use(cluster, process, next(numbers)) for _ in range(8)))
            await cluster.advance(10)
            gc.collect()
            rounds.append(count_items(cluster._node, process))
    _warm_up, first, second, third = rounds
    # The count reached the internals of the node, the router and the load recorder.
    assert {"EventRing._routine", "RoutingTable._executors", "LoadRecorder._handles"} <= {*third}
    # A leak is a container that grew in both rounds, by at least one item per four uses.
    leaks = {
        name: (first[name], second[name], third[name])
        for name in third
        if min(second[name] - first[name], third[name] - second[name]) >= PER_ROUND // 4
    }
    assert leaks == {}
