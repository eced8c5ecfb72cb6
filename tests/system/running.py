"""Runs nodes, executors and routers as real processes for one test, and checks their records.

The shards are the demo's flight routes, in the namespace "flights". A tenure is one executor's run
of one shard, from start to stop, as that executor recorded it. Routers record every lookup.
"""

import asyncio
import contextlib

from coordinator.demo.fleet import Fleet
from coordinator.demo.lookups import classify
from coordinator.demo.ownership import by_key, epoch_faults, overlaps
from coordinator.demo.workload import Workload, read_series
from shard_coordinator._support.clock import lease_now_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes

LEASE_S = 2.0
POLICY = {
    "lease_ttl_s": LEASE_S,
    "heartbeat_interval_s": 0.3,
    "initial_hold_s": 0.2,
    "balancer": {"mode": "off"},  # so that only the fault under test moves shards
}


@contextlib.asynccontextmanager
async def running(
    folder,
    *,
    executors=4,
    shards=60,
    routers=True,
    lease_s=LEASE_S,
    has_journal=False,
    lock_dir=None,
):
    """Run three nodes, executors with assigned shards, and routers that look up every shard."""
    series = read_series()
    keys = sorted(series)[:shards]
    workload = Workload(series, lease_now_s())
    names = {f"executor-{number}": f"host-{number}" for number in range(1, executors + 1)}
    async with Processes(folder) as processes:
        fleet = Fleet(
            folder,
            processes,
            namespace="flights",
            executors=names,
            keys=keys,
            workload=workload,
            nodes=Nodes(folder, processes, has_journal=has_journal),
        )
        try:
            await fleet.start_nodes(POLICY | {"lease_ttl_s": lease_s})
            await fleet.start_executors(lock_dir=lock_dir)
            await fleet.place()
            # Assignment precedes the start. An owner killed in between would never have run the
            # shard.
            assert await fleet.until(
                lambda: {tenure.key for tenure in fleet.tenures()} == set(keys), timeout_s=20
            )
            if routers:
                await fleet.start_routers()
            yield fleet
        finally:
            await fleet.close()


async def check_ownership(fleet, crashes=(), outages=()):
    """Stop the routers, check all tenures and lookups, and return the tenures.

    No two tenures of a shard may overlap, epochs must grow, and each lookup must name an executor
    that ran the shard then. `crashes` (of executors) and `outages` (times without a leader) are the
    faults that the test injected, which excuse outdated lookups for a limited time.
    """
    await asyncio.sleep(0.3)  # let shards that just moved start
    await fleet.end_routers()
    tenures = fleet.tenures()
    assert overlaps(tenures) == []
    assert epoch_faults(tenures) == []
    verdict = classify(fleet.lookups(), by_key(tenures), crashes, outages)
    assert verdict.lookups > 500  # the routers were active
    # No lookup failed or named a wrong executor, except as excused by the injected faults.
    assert (verdict.lost, verdict.misdirected) == (0, 0), verdict.examples
    return tenures
