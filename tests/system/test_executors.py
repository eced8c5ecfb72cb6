"""Real executor processes crash, restart, leave and hand off; each shard has one owner at a time.

`running` starts three nodes, four executors with 60 shards, and routers. A tenure is one executor's
run of one shard, from start to stop, as that executor recorded it. `check_ownership` asserts that
tenures never overlap, that epochs grow and that routers' lookups were right, and returns the
tenures. `moves` counts the owner changes in a period.

`fleet.owner_of(key)` and `fleet.owned_by(name)`, a count, read the routing table. A `Crash` tells
`check_ownership` to excuse lookups that name the dead executor until its shards have failed over.
"""

import asyncio
from dataclasses import replace

import pytest

from coordinator.demo.lookups import LEASE_SLACK_S, Crash
from coordinator.demo.ownership import by_key, epoch_faults, moves, orphaned_s, overlaps
from shard_coordinator._support.clock import lease_now_s
from tests.system.running import LEASE_S, check_ownership, running


async def test_a_crashed_executors_shards_run_again_within_lease_and_a_second(tmp_path):
    async with running(tmp_path) as fleet:
        victim = "executor-2"
        lost = [key for key in fleet.keys if fleet.owner_of(key) == victim]
        unmoved = {key: fleet.owner_of(key) for key in fleet.keys if key not in lost}
        assert lost
        crash = Crash(victim, lease_now_s(), LEASE_S)
        await fleet.processes.kill(victim)
        assert await fleet.until(lambda: fleet.owned_by(victim) == 0, LEASE_S + LEASE_SLACK_S)
        await asyncio.sleep(0.5)
        tenures = await check_ownership(fleet, crashes=[crash])
        # For each of the victim's shards, the seconds from the crash until it ran again.
        unowned_s = orphaned_s(tenures, victim, crash.at)
        assert sorted(unowned_s) == lost
        assert max(unowned_s.values()) < LEASE_S + LEASE_SLACK_S
        assert {key: fleet.owner_of(key) for key in unmoved} == unmoved


async def test_planned_move_keeps_one_owner_with_a_gap_under_a_second(tmp_path):
    async with running(tmp_path) as fleet:
        names = sorted(fleet.executors)
        moved = fleet.keys[:12]
        since = lease_now_s()
        targets = {}
        for key in moved:
            owner = fleet.owner_of(key)
            targets[key] = names[(names.index(owner) + 1) % len(names)]
            await fleet.operator.move_shard("flights", key, targets[key], reason="test")
        assert await fleet.until(
            lambda: all(fleet.owner_of(key) == targets[key] for key in moved), timeout_s=5.0
        )
        await asyncio.sleep(0.3)
        tenures = await check_ownership(fleet)
        assert moves(tenures, since, lease_now_s()) == len(moved)
        tenures_by_key = by_key(tenures)
        for key in moved:
            # A moved shard has exactly two tenures: on its old owner and on its new one.
            source, target = tenures_by_key[key]
            assert target.executor == targets[key]
            assert 0.0 <= target.began_at - source.ended_at < 1.0
        assert all(len(tenures_by_key[key]) == 1 for key in fleet.keys if key not in moved)


async def test_a_restarted_executor_gets_its_shards_back_and_no_other_shard_moves(tmp_path):
    # The lease must outlast interpreter startup on a busy machine, or the shards would move.
    lease_s = 5.0
    async with running(tmp_path, lease_s=lease_s) as fleet:
        name = "executor-3"
        owned = [key for key in fleet.keys if fleet.owner_of(key) == name]
        crash = Crash(name, lease_now_s(), lease_s)
        await fleet.processes.kill(name)
        await fleet.start_executor(name)
        # The new incarnation must wait for the old one's lease to expire.
        assert await fleet.until(
            lambda: _has_restarted_shards(fleet, name, owned, crash.at), lease_s + 5.0
        )
        tenures = await check_ownership(fleet, crashes=[crash])
        assert moves(tenures, crash.at, lease_now_s()) == 0


@pytest.mark.slow
async def test_a_restarted_executor_with_a_lock_file_does_not_wait_for_its_old_lease(tmp_path):
    """Getting the lock in `lock_dir` proves that the previous process is dead."""
    lease_s = 30.0  # longer than any wait in this test
    locks = tmp_path / "locks"
    async with running(tmp_path, lock_dir=locks, routers=False) as fleet:
        name = "executor-3"
        owned = [key for key in fleet.keys if fleet.owner_of(key) == name]
        await fleet.operator.change_policy("flights", {"lease_ttl_s": lease_s})
        await asyncio.sleep(1.0)  # let every executor renew with the longer lease
        await fleet.processes.kill(name)
        killed_at = lease_now_s()
        await fleet.start_executor(name, lock_dir=locks)
        assert await fleet.until(
            lambda: _has_restarted_shards(fleet, name, owned, killed_at), timeout_s=10.0
        )
        await asyncio.sleep(0.3)
        # The killed process recorded no stops, so its tenures would count until its lease ends.
        # End them at the kill instead.
        tenures = [
            replace(tenure, ended_at=killed_at, valid_until=killed_at)
            if tenure.executor == name and tenure.began_at < killed_at
            else tenure
            for tenure in fleet.tenures()
        ]
        assert overlaps(tenures) == []
        assert epoch_faults(tenures) == []
        assert moves(tenures, killed_at, lease_now_s()) == 0
        # Measure from the first shard, to exclude interpreter startup on a busy machine.
        start_times = [tenure.began_at for tenure in tenures if tenure.began_at > killed_at]
        assert len(start_times) == len(owned)
        assert max(start_times) - min(start_times) < 1.0


def _has_restarted_shards(fleet, name, owned, since):
    """Return whether the executor has started exactly the shards in `owned` since that time."""
    fresh = {
        tenure.key
        for tenure in fleet.tenures()
        if tenure.executor == name and tenure.began_at > since
    }
    return fresh == set(owned)


async def test_a_leaving_executor_hands_every_shard_over_without_a_gap_in_look_ups(tmp_path):
    async with running(tmp_path) as fleet:
        name = "executor-1"
        owned = [key for key in fleet.keys if fleet.owner_of(key) == name]
        # SIGTERM makes the executor hand off its shards and exit with status 0.
        assert await fleet.processes.terminate(name) == 0
        assert fleet.owned_by(name) == 0
        tenures = await check_ownership(fleet)
        # `check_ownership` was told of no fault, so it has excused no failed lookup.
        last = {tenure.key: tenure for tenure in tenures}
        assert all(last[key].executor != name for key in owned)
        assert all(tenure.ended_at is not None for tenure in tenures if tenure.executor == name)
