"""Exports, imports and standbys have the sleeping keys."""

import pytest

from coordinator.core.queries.conditions.wakes import wake_late_s
from shard_coordinator import Conflict
from shard_coordinator.admin.transfer.records import ShardRecord
from shard_coordinator.admin.transfer.shard_file import parse_shards, to_csv, to_json_lines
from shard_coordinator.testing import LocalCluster

SOON_MS, LATER_MS = 2 * 10**12 + 1, 3 * 10**12


def contents(cluster):
    """Return the keys of the shards, and the time of each sleeping key."""
    namespace = cluster._node.state.namespaces["test"]
    return set(namespace.shards), {key: at for at, key in namespace.wakes.asleep.starting_at()}


async def add(cluster, *shards, **wakes):
    rows = [ShardRecord(key, asleep_until_ms=at_ms) for key, at_ms in wakes.items()]
    return await cluster.operator().import_shards("test", [*map(ShardRecord, shards), *rows])


@pytest.mark.parametrize("encode", [to_csv, to_json_lines])
async def test_an_exported_file_carries_the_wakes_to_another_cluster(encode):
    async with LocalCluster() as source, LocalCluster() as target:
        assert (await add(source, "awake", asleep=SOON_MS)).created == 1
        text = encode(await source.operator().export_shards("test")).decode()
        records, notes = parse_shards(text, "shards")
        await target.operator().import_shards("test", records)
        assert (contents(target), notes) == (({"awake"}, {"asleep": SOON_MS}), [])


async def test_a_fixed_namespace_refuses_a_wake():
    async with LocalCluster(shard_count=1) as cluster:
        with pytest.raises(Conflict, match="cannot sleep in a fixed namespace"):
            await add(cluster, **{"0": SOON_MS})


async def test_a_standby_ends_with_the_wakes_of_the_latest_backup(tmp_path):
    async with LocalCluster() as primary, LocalCluster() as standby:
        await add(standby, "now_asleep", later=SOON_MS, finished=SOON_MS, now_awake=SOON_MS)
        await add(primary, "now_awake", later=LATER_MS, now_asleep=LATER_MS)
        assert (await primary.operator().save_backup(tmp_path / "backup")).wakes == 2
        summary = await standby.operator().restore_backup(tmp_path / "backup", replace=True)
        assert contents(standby) == contents(primary)
        changes = {one.change: one.items for one in summary.differences}
        assert changes["add wakes"] == ["now_asleep"]


async def test_a_wake_is_late_only_outside_a_standby(tmp_path):
    async with LocalCluster() as primary, LocalCluster() as standby:
        await add(primary, due=SOON_MS)
        await primary.operator().save_backup(tmp_path / "backup")
        await standby.operator().restore_backup(tmp_path / "backup", replace=True)
        assert contents(standby) == contents(primary)
        namespaces = [one._node.state.namespaces["test"] for one in (primary, standby)]
        assert [wake_late_s(one, SOON_MS + 90_000) for one in namespaces] == [90, 0]


async def test_an_import_counts_the_wakes_that_it_does_not_postpone():
    async with LocalCluster() as cluster:
        await add(cluster, postponed=SOON_MS, same=SOON_MS, earlier=LATER_MS)
        report = await add(cluster, postponed=LATER_MS, same=SOON_MS, earlier=SOON_MS, new=LATER_MS)
        assert (report.earlier_wakes, contents(cluster)[1]["postponed"]) == (1, SOON_MS)
