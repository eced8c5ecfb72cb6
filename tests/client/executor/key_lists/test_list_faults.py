"""Lists of keys that are stale, slow or keep changing."""

import asyncio
from collections import Counter

import pytest

from shard_coordinator.executor.key_lists import versions
from shard_coordinator.network import calls
from shard_coordinator.testing import LocalCluster
from tests.client.executor.key_lists.followers import SIX, Table, follower, forever


class SlowTable(Table):
    read_s = 0

    async def __call__(self):
        await asyncio.sleep(self.read_s)
        return await super().__call__()


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_deleted_key_does_not_move_to_an_executor_that_cannot_read(hangs):
    current, stale = Table(SIX), SlowTable(SIX | {"only-b"})
    async with LocalCluster() as cluster, follower(cluster, current) as a:
        await cluster.until(lambda: a.running().keys() == SIX)
        async with follower(cluster, stale, "b") as b:
            await cluster.until(lambda: "only-b" in b.running())
            stale.rows, stale.read_s = OSError(), 999 if hangs else 0
            current.rows = SIX - {"f"}
            await cluster.until(lambda: "f" not in cluster.owners(), within_s=15)
            await cluster.advance(40)
            assert b.running().keys() == {"only-b"}


@pytest.mark.heavy
@pytest.mark.parametrize("hangs", [False, True])
async def test_an_executor_that_cannot_read_takes_over_the_keys_of_its_region(hangs):
    stale = SlowTable(SIX)
    async with (
        LocalCluster() as cluster,
        follower(cluster, SIX) as a,
        follower(cluster, stale, "b") as b,
        follower(cluster, {"other"}, "c"),
    ):
        await cluster.advance(20)
        stale.rows, stale.read_s = OSError(), 999 if hangs else 0
        await cluster.advance(10)
        assert a.running()
        await a.leave()
        await cluster.until(lambda: b.running().keys() == SIX, within_s=3)
        await cluster.advance(60)
        assert b.running().keys() == SIX


async def test_balancing_waits_for_a_first_list_which_may_be_another_regions():
    slow, started = SlowTable({"other"}), Counter()
    slow.read_s = 20

    async def run(shard):
        started[shard.key] += 1
        await forever()

    async with LocalCluster() as cluster, follower(cluster, SIX, task=run):
        await cluster.operator().change_policy("test", {"balancer": {"mode": "on"}})
        await cluster.advance(30)
        async with follower(cluster, slow, "b", task=run):
            await cluster.advance(60)
            assert started == dict.fromkeys([*SIX, "other"], 1)


async def test_a_slow_first_read_delays_no_key_for_long():
    slow = SlowTable(SIX)
    slow.read_s = 999
    async with LocalCluster() as cluster, follower(cluster, SIX, version="1") as a:
        await cluster.until(lambda: a.running().keys() == SIX)
        async with (
            follower(cluster, SIX, "b", version="1") as b,
            follower(cluster, slow, "new", version="2") as new,
        ):
            await cluster.advance(0.5)
            await a.leave()
            await cluster.until(lambda: len(b.running()) == 3, within_s=1)  # new is not preferred
            await cluster.until(lambda: len(new.running()) == 3, within_s=5)


@pytest.mark.parametrize("placement", ["load", "hash"])
async def test_a_slow_first_read_does_not_change_the_first_placement(placement):
    owners = []
    for read_s in (0, 20):
        slow = SlowTable(SIX)
        slow.read_s = read_s
        async with LocalCluster() as cluster:
            policy = {"initial_hold_s": 3, "initial_placement": placement}
            await cluster.operator().change_policy("test", policy)
            async with follower(cluster, SIX), follower(cluster, slow, "b"):
                await cluster.advance(4)
                owners.append(cluster.owners())
    assert owners[0] == owners[1]
    assert set(owners[0].values()) == {"a", "b"}


async def test_a_drain_counts_on_an_executor_that_still_reads_its_first_list():
    slow = SlowTable(SIX)
    slow.read_s = 2
    async with LocalCluster() as cluster, follower(cluster, SIX) as a:
        await cluster.until(lambda: a.running().keys() == SIX)
        async with follower(cluster, slow, "new") as new:
            await cluster.advance(0.5)
            operator = cluster.operator()
            drain = calls.drain_executor("test", "a", "deploy", force=False, expires_in_s=None)
            room = (await operator.connection.send(calls.dry_run(drain), timeout_s=5)).room
            assert (room.executors, room.unplaced) == (1, 0)
            await operator.drain_executor("test", "a", reason="deploy")
            await cluster.until(lambda: new.running().keys() == SIX, within_s=10)


async def test_a_parked_key_that_returns_to_the_list_is_retried_at_once():
    table, broken = Table(SIX), {"f"}

    async def run(shard):
        if shard.key in broken:
            raise PermissionError
        await forever()

    async with LocalCluster() as cluster, follower(cluster, table, task=run) as a:
        await cluster.advance(90)
        while (await cluster.operator().shard("test", "f")).state != "parked":
            await cluster.advance(1)
        table.rows = SIX - broken
        await cluster.advance(4)
        table.rows = SIX
        broken.clear()
        await cluster.until(lambda: "f" in a.running(), within_s=6)


async def test_a_task_that_changes_its_own_version_is_named(caplog, monkeypatch):
    monkeypatch.setattr(versions, "WINDOW_S", 30)
    rows, edits = Counter(looping=0, edited=0), {"looping": 8, "edited": 3}

    async def read():
        return list(rows.items())

    async def run(shard):
        rows[shard.key] += rows[shard.key] < edits[shard.key]
        await forever()

    async def notices():
        return [h.message for h in await cluster.operator().holds() if h.severity == "notice"]

    async with LocalCluster() as cluster, follower(cluster, read, task=run):
        await cluster.advance(25)
        assert "the key 'looping' is restarting because the version" in (await notices())[0]
        await cluster.advance(35)
        assert await notices() == []
    assert caplog.text.count("key_version_keeps_changing") == 1
