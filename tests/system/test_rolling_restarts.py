"""Rolling restarts of real nodes and executors while the shards serve requests.

`traffic` sends calls to the owners of random shards, and retries a rejected call at the next owner.
`traffic.most_attempts` is the most that any call needed: 1 means that none was rejected, and 2 that
none was retried twice.

`processes.terminate` sends SIGTERM and returns the exit status. A rollout is a period in which
executors report different versions.

The sleeps between restarts let calls reach the fleet in each intermediate state.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import aiohttp
import pytest

from shard_coordinator import ShardCoordinatorError
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.system.http_fleet import NAMESPACE, HttpFleet
from tests.system.traffic import Caller, Traffic
from tests.waiting import until

pytestmark = pytest.mark.slow

LEASE_S = 4.0
POLICY = {
    "lease_ttl_s": LEASE_S,
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0.2,
    "balancer": {"mode": "off"},  # so that only the restarts move shards
}
CALLS_PER_S = 500
LOOKUP_INTERVAL_S = 0.02
LINGER_S = 1.0
"""How long a stopping executor still rejects calls, instead of refusing connections, so that
callers with an old routing table are redirected. Tables lag by milliseconds."""


@contextlib.asynccontextmanager
async def fleet_under_traffic(
    folder, *, executors, shards=64, policy=POLICY, **executor_settings
) -> AsyncIterator[tuple[HttpFleet, Traffic]]:
    """Yield a fleet under continuous traffic, and the record of that traffic."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        fleet = HttpFleet(
            processes,
            nodes,
            executors=executors,
            keys=[f"shard-{number}" for number in range(shards)],
            executor_settings=executor_settings,
        )
        async with fleet.started(policy), aiohttp.ClientSession() as session:
            traffic = Traffic(Caller(fleet.router, session), fleet.keys, CALLS_PER_S)
            async with traffic.sending():
                yield fleet, traffic
                await asyncio.sleep(0.5)  # send calls after the last restart too


async def look_up_forever(router, keys, lookup_errors):
    """Look up owners over HTTP in a loop, collecting errors in `lookup_errors`."""
    while True:
        for key in keys:
            try:
                await router.lookup(key)
            except ShardCoordinatorError as error:
                lookup_errors.append(error)
            await asyncio.sleep(LOOKUP_INTERVAL_S)


async def test_rolling_node_restart_fails_no_call_and_moves_no_shard(tmp_path):
    async with fleet_under_traffic(tmp_path, executors=4) as (fleet, traffic):
        lookup_errors = []
        lookup_task = asyncio.create_task(look_up_forever(fleet.router, fleet.keys, lookup_errors))
        for name in fleet.nodes.names:
            await asyncio.sleep(1.0)
            assert await fleet.nodes.terminate(name) == 0
            await fleet.nodes.start(name)
            await fleet.nodes.wait_until_ready([name])
        await asyncio.sleep(1.0)
        lookup_task.cancel()
        assert lookup_errors == []
        assert set(fleet.move_counts.values()) == {0}
    assert traffic.failed_calls == []
    assert traffic.most_attempts == 1
    assert len(traffic.calls) > 3 * CALLS_PER_S  # the traffic ran for several seconds


async def test_each_executor_restart_fails_no_call_and_moves_a_shard_at_most_once(tmp_path):
    async with fleet_under_traffic(tmp_path, executors=8, linger_s=LINGER_S) as (fleet, traffic):
        for name in fleet.executor_names:
            before = fleet.move_counts
            await asyncio.sleep(0.5)
            assert await fleet.processes.terminate(name) == 0
            await fleet.start_executor(name)
            await fleet.wait_until_joined([name])
            assert all(after - before[key] <= 1 for key, after in fleet.move_counts.items())
    assert traffic.failed_calls == []
    assert traffic.most_attempts <= 2
    assert len(traffic.calls) > 8 * CALLS_PER_S  # each of 8 restarts lingered for a second


async def test_rollout_moves_shards_only_to_upgraded_executors(tmp_path):
    # The balancer is on and would otherwise correct the imbalance after each restart.
    policy = POLICY | {"balancer": {"interval_s": 0.2, "smoothing_horizon_s": 2.0}}
    options = {"policy": policy, "linger_s": LINGER_S, "version": "v1"}
    async with fleet_under_traffic(tmp_path, executors=8, **options) as (fleet, traffic):
        upgraded_names: set[str] = set()
        # Leave out the last executor, because replacing it would end the rollout.
        for name in fleet.executor_names[:-1]:
            history_lengths = {key: len(owners) for key, owners in fleet.owner_history.items()}
            await asyncio.sleep(0.5)
            assert await fleet.processes.terminate(name) == 0
            await fleet.start_executor(name, version="v2")
            await fleet.wait_until_joined([name])
            # The owners that each shard gained during this restart: at most one.
            new_owners = [
                owners[history_lengths[key] :] for key, owners in fleet.owner_history.items()
            ]
            assert max(map(len, new_owners)) <= 1
            receivers = {owner for owners in new_owners for owner in owners}
            assert receivers
            # No upgraded executor exists during the first restart.
            assert not upgraded_names or receivers <= upgraded_names
            upgraded_names.add(name)
    assert traffic.failed_calls == []
    assert traffic.most_attempts <= 2


async def test_executors_that_restart_with_a_reservation_keep_their_shards(tmp_path):
    async with fleet_under_traffic(tmp_path, executors=4, back_within_s=20.0) as (fleet, _):
        for name in fleet.executor_names:
            assert await fleet.processes.terminate(name) == 0
            # The executor's shards have no owner now, and `reserved` names whom they are kept for.
            vacant = fleet.operator.shards(NAMESPACE, state="vacant")
            assert {shard.reserved async for shard in vacant} == {name}
            await fleet.start_executor(name)
            await until(lambda: len(fleet.router.owners()) == len(fleet.keys))
        assert set(fleet.move_counts.values()) == {0}
        # Every restart used its reservation, and none waited for a lease to expire.
        page = await fleet.operator.events(NAMESPACE, limit=1_000)
        kinds = [event.kind for event in page.events]
        assert (
            kinds.count("executor_left")
            == kinds.count("reservation_used")
            == len(fleet.executor_names)
        )
        assert "executor_lost" not in kinds
