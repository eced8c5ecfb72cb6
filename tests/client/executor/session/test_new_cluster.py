"""Executors whose cluster is replaced by a new one with no data.

During the new cluster's claim window, polls fail with "recovering", and heartbeats claim the shards
that still run. `last_held` in a heartbeat lists those that stopped when the lease was lost.

`fake` is a scripted coordinator on virtual time, which begins as cluster "c1" and records the
requests that it receives. `fake.clock.skip` advances the lease's clock. `executor.running()` maps
each started shard to its epoch. `callback_log` has the `Shard` handles that the callbacks received,
whose `may_act()` says whether the executor may work on the shard now.
"""

import asyncio
import json

import pytest

from shard_coordinator import LeaseState
from shard_coordinator.network.transport import Response
from shard_coordinator.testing import LocalCluster
from tests.client.assignments import to_run
from tests.client.fake_coordinator import LEASE_TTL_S, FakeCoordinator, error_response
from tests.waiting import until


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    return coordinator


RECOVERING = error_response(503, "recovering", retry_after_s=0.01)


def switch_to_new_cluster(fake):
    """Switch to a new cluster whose claim window is open."""
    fake.cluster_id, fake.revision = "c2", 3
    fake.poll_override = RECOVERING
    fake.assignments = {}


async def test_running_shards_survive_the_claim_window_and_adopt_new_epochs(fake, callback_log):
    async with fake.new_executor(callback_log) as executor:
        await until(lambda: len(executor.running()) == 2)
        shard, incarnation = callback_log.latest_handle("a"), executor.incarnation
        switch_to_new_cluster(fake)
        await asyncio.gather(fake.wait_for_heartbeats(6), fake.wait_for_polls(6))
        claims = fake.heartbeats[-1]
        assert {key: held["epoch"] for key, held in claims["shards"].items()} == {"a": 5, "b": 6}
        assert claims["incarnation"] == incarnation
        assert "joining" not in claims
        assert shard.may_act()
        fake.assign(a=to_run(epoch=50), b=to_run(epoch=60))
        fake.poll_override = None
        await until(lambda: executor.running() == {"a": 50, "b": 60})
        assert shard.epoch == 50
        assert shard.may_act()
        assert callback_log.stopped_keys() == []


async def test_assignments_from_the_old_cluster_are_ignored(fake):
    async with fake.new_executor() as executor:
        await until(lambda: len(executor.running()) == 2)
        switch_to_new_cluster(fake)
        await fake.wait_for_heartbeats(3)
        # Heartbeats keep reaching the new cluster c2. Polls reach the old cluster c1, whose empty
        # assignments have a higher revision and would stop both shards if they were accepted.
        old_cluster = {"cursor": "c1:99", "lease_ttl_s": LEASE_TTL_S, "assignments": []}
        fake.poll_override = Response(200, {}, json.dumps(old_cluster).encode())
        await fake.wait_for_polls(4)
        assert executor.running() == {"a": 5, "b": 6}


async def test_a_claimed_shard_stops_if_the_new_cluster_assigns_it_elsewhere(fake, callback_log):
    async with fake.new_executor(callback_log) as executor:
        await until(lambda: len(executor.running()) == 2)
        shard = callback_log.latest_handle("b")
        switch_to_new_cluster(fake)
        # The new cluster gave "b" to another executor that claimed it too.
        fake.assign(a=to_run(epoch=50))
        fake.poll_override = None
        await until(lambda: executor.running() == {"a": 50})
        assert not shard.may_act()


async def test_last_held_is_reported_until_assignments_arrive(fake):
    async with fake.new_executor() as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.is_down = True
        fake.clock.skip(2 * LEASE_TTL_S)
        await until(lambda: executor.lease_state is LeaseState.LOST and not executor.running())
        switch_to_new_cluster(fake)
        fake.is_down = False
        count_before = len(fake.heartbeats)
        await fake.wait_for_heartbeats(6)
        # Nothing runs, so heartbeats claim no shards, but name the last held ones.
        for heartbeat in fake.heartbeats[count_before:]:
            assert (heartbeat["shards"], heartbeat["last_held"]) == ({}, {"a": 5, "b": 6})
        fake.assign(a=to_run(epoch=50), b=to_run(epoch=60))
        fake.poll_override = None
        await until(lambda: executor.running() == {"a": 50, "b": 60})
        await fake.wait_for_heartbeats(3)
        assert "last_held" not in fake.heartbeats[-1]


async def test_shards_start_promptly_after_a_long_claim_window(fake):
    fake.poll_override = RECOVERING
    async with fake.new_executor() as executor:
        # So many rejected polls must not make the executor back off.
        await until(lambda: len(fake.polls) > 30)
        fake.poll_override = None
        async with asyncio.timeout(0.3):
            await until(lambda: len(executor.running()) == 2)


async def test_the_claim_window_covers_the_longest_reported_lease(callback_log):
    """With a real node: an owner is unreachable, and its lease is from the lost cluster."""
    async with (
        LocalCluster(shard_count=2, policy={"lease_ttl_s": 10.0}) as cluster,
        callback_log.new_executor(cluster.endpoints, "test", "e1") as first,
        callback_log.new_executor(cluster.endpoints, "test", "e2") as second,
    ):
        await cluster.place({"0": "e1", "1": "e2"})
        await cluster.operator().change_policy("test", {"lease_ttl_s": 40.0})
        await cluster.advance(5.0)
        cut_at, shard = cluster.now(), callback_log.handles["e2", "1"]
        cluster.cut("e2")  # drops its requests
        await cluster.forget()  # all state is lost; e1 then reports the lease of 40 s
        await cluster.advance(1.0)
        # e1 must not get the shard while e2 may still act, which lasts for most of 40 s.
        while shard.may_act():
            assert cluster.owners().get("1") != "e1"
            assert first.owned("1") is None
            await cluster.advance(0.5)
        assert cluster.now() - cut_at > 30.0
        assert second.lease_state is LeaseState.LOST
        # e1 gets the shard soon after those 40 s.
        await cluster.until(lambda: first.owned("1"))
        assert cluster.now() - cut_at < 45.0
        cluster.heal("e2")
