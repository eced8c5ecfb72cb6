"""Real executor processes crash, restart, leave and hand off; each shard has one owner at a time.

Each test runs three nodes, the executors "executor-1" to "executor-4" with 60 shards, and routers
that keep looking up every shard. A tenure is one executor's run of one shard, from start to stop,
as that executor recorded it. A `Crash` excuses lookups that name the dead executor until its shards
have failed over.

`lease_now_s` reads the clock with which all these processes record their times. The short sleeps
before a check let the new owners record their starts, and the routers look them up.
"""

import asyncio
from dataclasses import replace

import pytest

from coordinator.demo.lookups import LEASE_SLACK_S, Crash
from coordinator.demo.ownership import orphaned_s
from shard_coordinator._support.clock import lease_now_s
from tests.system.recorded_fleet import (
    LEASE_S,
    NAMESPACE,
    RecordedFleet,
    assert_exclusive_ownership,
    running_fleet,
)
from tests.waiting import until


def keys_started_since(fleet: RecordedFleet, executor: str, since: float) -> set[str]:
    return {
        tenure.key
        for tenure in fleet.tenures()
        if tenure.executor == executor and tenure.began_at > since
    }


async def test_a_crashed_executors_shards_run_again_within_lease_and_a_second(tmp_path):
    async with running_fleet(tmp_path) as fleet:
        victim = "executor-2"
        lost = fleet.keys_routed_to(victim)
        unmoved = {key: fleet.owner_of(key) for key in fleet.keys if key not in lost}
        assert lost
        crash = Crash(victim, at=lease_now_s(), lease_s=LEASE_S)
        await fleet.processes.kill(victim)
        await until(lambda: not fleet.keys_routed_to(victim), within_s=LEASE_S + LEASE_SLACK_S)
        await asyncio.sleep(0.5)
        await fleet.assert_exclusive_ownership_and_correct_lookups(excused_crashes=[crash])
        # For each of the victim's shards, the seconds from the crash until it ran again.
        unowned_s = orphaned_s(fleet.tenures(), victim, crash.at)
        assert sorted(unowned_s) == lost
        assert max(unowned_s.values()) < LEASE_S + LEASE_SLACK_S
        assert {key: fleet.owner_of(key) for key in unmoved} == unmoved


async def test_planned_move_keeps_one_owner_with_a_gap_under_a_second(tmp_path):
    async with running_fleet(tmp_path) as fleet:
        names = sorted(fleet.executors)
        moved = fleet.keys[:12]
        since = lease_now_s()
        targets = {}
        for key in moved:
            owner = fleet.owner_of(key)
            targets[key] = names[(names.index(owner) + 1) % len(names)]
            await fleet.operator.move_shard(NAMESPACE, key, targets[key], reason="test")
        await until(lambda: all(fleet.owner_of(key) == targets[key] for key in moved), within_s=5.0)
        await asyncio.sleep(0.3)
        await fleet.assert_exclusive_ownership_and_correct_lookups()
        assert fleet.count_owner_changes(since) == len(moved)
        tenures_by_key = fleet.tenures_by_key()
        for key in moved:
            # A moved shard has exactly two tenures: on its old owner and on its new one.
            source, target = tenures_by_key[key]
            assert target.executor == targets[key]
            assert 0.0 <= target.began_at - source.ended_at < 1.0
        assert all(len(tenures_by_key[key]) == 1 for key in fleet.keys if key not in moved)


async def test_a_restarted_executor_gets_its_shards_back_and_no_other_shard_moves(tmp_path):
    # The lease must outlast interpreter startup on a busy machine, or the shards would move.
    lease_s = 5.0
    async with running_fleet(tmp_path, lease_s=lease_s) as fleet:
        name = "executor-3"
        owned = fleet.keys_routed_to(name)
        crash = Crash(name, at=lease_now_s(), lease_s=lease_s)
        await fleet.processes.kill(name)
        await fleet.start_executor(name)
        # The new incarnation must wait for the old one's lease to expire.
        await until(
            lambda: keys_started_since(fleet, name, crash.at) == set(owned), within_s=lease_s + 5.0
        )
        await fleet.assert_exclusive_ownership_and_correct_lookups(excused_crashes=[crash])
        assert fleet.count_owner_changes(crash.at) == 0


@pytest.mark.slow
async def test_a_restarted_executor_with_a_lock_file_does_not_wait_for_its_old_lease(tmp_path):
    """Getting the lock in `lock_dir` proves that the previous process is dead."""
    lease_s = 30.0  # longer than any wait in this test
    locks = tmp_path / "locks"
    async with running_fleet(tmp_path, lock_dir=locks, has_routers=False) as fleet:
        name = "executor-3"
        owned = fleet.keys_routed_to(name)
        await fleet.operator.change_policy(NAMESPACE, {"lease_ttl_s": lease_s})
        await asyncio.sleep(1.0)  # let every executor renew with the longer lease
        await fleet.processes.kill(name)
        killed_at = lease_now_s()
        await fleet.start_executor(name, lock_dir=locks)
        await until(lambda: keys_started_since(fleet, name, killed_at) == set(owned), within_s=10.0)
        await asyncio.sleep(0.3)
        # The killed process recorded no stops, so its tenures would count until its lease ends.
        # End them at the kill instead.
        tenures = [
            replace(tenure, ended_at=killed_at, valid_until=killed_at)
            if tenure.executor == name and tenure.began_at < killed_at
            else tenure
            for tenure in fleet.tenures()
        ]
        assert_exclusive_ownership(tenures)
        assert fleet.count_owner_changes(killed_at) == 0
        # Measure from the first shard, to exclude interpreter startup on a busy machine.
        start_times = [tenure.began_at for tenure in tenures if tenure.began_at > killed_at]
        assert len(start_times) == len(owned)
        assert max(start_times) - min(start_times) < 1.0


async def test_a_leaving_executor_hands_every_shard_over_without_a_gap_in_lookups(tmp_path):
    async with running_fleet(tmp_path) as fleet:
        name = "executor-1"
        owned = fleet.keys_routed_to(name)
        # SIGTERM makes the executor hand off its shards and exit with status 0.
        assert await fleet.processes.terminate(name) == 0
        assert fleet.keys_routed_to(name) == []
        # No crash is excused, so every lookup must have been correct.
        await fleet.assert_exclusive_ownership_and_correct_lookups()
        tenures = fleet.tenures()
        newest_tenures = {key: history[-1] for key, history in fleet.tenures_by_key().items()}
        assert all(newest_tenures[key].executor != name for key in owned)
        assert all(tenure.ended_at is not None for tenure in tenures if tenure.executor == name)
