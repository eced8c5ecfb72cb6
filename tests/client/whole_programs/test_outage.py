"""Fleets of executors and routers during coordinator outages, on virtual time.

The policy `on_lease_loss` says whether an executor that cannot renew its lease stops its shards or
keeps running them. Routers keep their last table in either case.

`LocalCluster` is an in-process coordinator on virtual time, with the namespace "test" and 10 s
leases. `down()` and `up()` stop and resume it, `elect(seconds)` leaves it without a leader for that
long, and `cluster.owners()` maps each key to its executor. `executor.owned(key)` is None unless the
executor may act on the shard. A lease that could not be renewed is LOST under "stop" and CONTINUED
under "continue".
"""

import contextlib
import json
from collections import Counter

import pytest

from shard_coordinator import LeaseState
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop

pytestmark = pytest.mark.long

OUTAGE_S = 600.0
STEADY_S = 20.0
SPIKE_RATIO_MAX = 3.0
"""Limit on the request rate after an election, relative to the steady rate."""


async def start_clients(stack, cluster, executor_count, router_count):
    """Start executors and routers, each kind spread over 5 s to stagger their polls."""
    executors = [
        cluster.executor(f"e{number}", on_start=noop, on_stop=noop, leave_timeout_s=0.1)
        for number in range(executor_count)
    ]
    routers = [cluster.router() for _ in range(router_count)]
    for clients in (executors, routers):
        for client in clients:
            await stack.enter_async_context(client)
            await cluster.advance(5.0 / len(clients))
    await cluster.until(lambda: all(router.is_ready for router in routers))
    return executors, routers


@pytest.mark.parametrize("on_lease_loss", ["stop", "continue"])
async def test_routes_and_owners_survive_ten_minutes_without_a_coordinator(on_lease_loss):
    keys = [f"tenant-{number}" for number in range(20)]
    policy = {"initial_hold_s": 0, "on_lease_loss": on_lease_loss, "balancer": {"mode": "off"}}
    async with LocalCluster(policy=policy) as cluster, contextlib.AsyncExitStack() as stack:
        executors, routers = await start_clients(stack, cluster, executor_count=6, router_count=4)
        await cluster.declare(*keys)
        await cluster.settle()
        owners = cluster.owners()
        assert len(owners) == len(keys)
        cluster.down()
        for _ in range(20):
            await cluster.advance(OUTAGE_S / 20)
            for router in routers:
                assert {key: router.owner(key).executor for key in keys} == owners
        active_shard_count = sum(
            executor.owned(key) is not None for executor in executors for key in keys
        )
        if on_lease_loss == "stop":
            assert {executor.lease_state for executor in executors} == {LeaseState.LOST}
            assert active_shard_count == 0
            assert not any(executor.running() for executor in executors)
        else:
            assert {executor.lease_state for executor in executors} == {LeaseState.CONTINUED}
            assert active_shard_count == len(keys)
        cluster.up()
        await cluster.advance(25)
        assert {executor.lease_state for executor in executors} == {LeaseState.CONNECTED}
        assert cluster.owners() == owners
        assert sum(len(executor.running()) for executor in executors) == len(keys)
        assert not any(router.is_stale for router in routers)


@pytest.mark.parametrize(
    ("executor_count", "router_count"), [(30, 30), pytest.param(1000, 1000, marks=pytest.mark.slow)]
)
@pytest.mark.timeout(600)
async def test_an_election_causes_no_request_spike(executor_count, router_count):
    """The only error is `no_leader`, and the request rate stays near normal."""
    async with (
        LocalCluster(time_limit_s=7200) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        await start_clients(stack, cluster, executor_count, router_count)
        await cluster.declare(*(f"tenant-{number}" for number in range(executor_count)))
        requests_by_second, errors_by_reason = Counter(), Counter()

        def observe(_request, response):
            requests_by_second[int(cluster.now())] += 1
            if response is not None and response.status >= 500:
                errors_by_reason[json.loads(response.body)["reason"]] += 1

        # The simulated network calls `observe` after every request.
        cluster.wire.observe = observe
        await cluster.advance(STEADY_S)
        steady_per_s = sum(requests_by_second.values()) / STEADY_S
        requests_by_second.clear()
        await cluster.elect(seconds=1.5)
        await cluster.advance(STEADY_S)
        cluster.wire.observe = lambda _request, _response: None
        assert set(errors_by_reason) == {"no_leader"}
        # The busiest second during and after the election.
        assert max(requests_by_second.values()) <= SPIKE_RATIO_MAX * steady_per_s
