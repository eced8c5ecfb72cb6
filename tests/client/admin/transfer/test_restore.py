"""A restore leaves running shards alone, returns others to their owners, and raises epochs.

A backup is a file with each namespace's policy, shards and operator actions, and a *restore* writes
them back to a cluster. `replace_with_empty_cluster` loses all of the coordinator's state while
executors keep running. `import_shards` adds shards with their pins, parks and preferred owners.

`LocalCluster` is an in-process coordinator on virtual time. `cluster.place({key: executor})`
creates shards and moves them there, and `cluster.elect()` replaces the leader. `drain_shard` parks
a shard. `CallbackLog` creates executors, and lists their callbacks in `calls` as `(executor,
"start" or "stop", key)`.
"""

import pytest

from shard_coordinator import ShardRecord, errors
from shard_coordinator.admin.transfer.backup_file import read_backup, write_backup
from shard_coordinator.admin.transfer.records import Backup
from shard_coordinator.testing import LocalCluster
from tests.client.admin.transfer.clusters import (
    NAMESPACE,
    replace_with_empty_cluster,
    restore_with_hook,
)
from tests.client.callback_log import CallbackLog


@pytest.mark.heavy
@pytest.mark.parametrize("is_lost", [False, True], ids=["live cluster", "after a state loss"])
async def test_running_executors_keep_their_shards_through_a_repeated_restore(backup_file, is_lost):
    log = CallbackLog()
    async with (
        LocalCluster() as cluster,
        log.new_executor(cluster.endpoints, NAMESPACE, "e1"),
        log.new_executor(cluster.endpoints, NAMESPACE, "e2") as second,
    ):
        operator = cluster.operator()
        await cluster.place({"a": "e1", "b": "e2", "bad": "e1"})
        await operator.drain_shard(NAMESPACE, "bad", reason="crashes")
        await operator.save_backup(backup_file)
        await cluster.place({"a": "e2", "later": "e1"})
        await cluster.advance(3)
        callbacks = list(log.calls)
        epoch = second.running()["a"]  # `running` maps keys to epochs
        if is_lost:
            await replace_with_empty_cluster(cluster)
        for _ in range(2):
            await operator.restore_backup(backup_file)
            await cluster.advance(30)
        # No shard started or stopped, although the backup has an older placement.
        assert log.calls == callbacks
        assert cluster.owners() == {"a": "e2", "b": "e2", "later": "e1"}
        if is_lost:  # the shard gets a higher epoch without a restart
            assert second.running()["a"] > epoch
        else:
            assert second.running()["a"] == epoch


async def test_interrupted_restore_starts_nothing_and_can_be_repeated(backup_file):
    async def fail(call):
        # Fail the request that would restore the parked shard "1".
        if b"crashes" in (call.body or b""):
            raise errors.Unreachable("cut off")

    log = CallbackLog()
    async with LocalCluster(shard_count=3) as cluster:
        operator = cluster.operator()
        await operator.drain_shard(NAMESPACE, "1", reason="crashes")
        await operator.save_backup(backup_file)
        await replace_with_empty_cluster(cluster)
        with pytest.raises(errors.Unreachable):
            await restore_with_hook(operator, backup_file, before_request=fail)
        async with log.new_executor(cluster.endpoints, NAMESPACE, "e1"):
            await cluster.elect()
            await cluster.advance(60)
            # The unfinished restore holds back all shards, even under a new leader.
            assert log.calls == []
            assert "restoring" in {hold.reason for hold in await operator.holds()}
            with pytest.raises(errors.Conflict, match="partly restored"):
                await operator.save_backup(backup_file, force=True)
            await operator.restore_backup(backup_file)
            await cluster.advance(30)
            # Shard "1" is parked again, and never started.
            assert sorted(log.calls) == [("e1", "start", "0"), ("e1", "start", "2")]


@pytest.mark.parametrize("is_same_cluster", [False, True])
async def test_epochs_end_above_those_of_the_backup(backup_file, is_same_cluster):
    async with (
        LocalCluster() as cluster,
        CallbackLog().new_executor(cluster.endpoints, NAMESPACE, "e1"),
    ):
        operator = cluster.operator()
        await cluster.place({"a": "e1"})
        await operator.save_backup(backup_file)
        saved, _ = read_backup(backup_file)
        # Epochs derive from the clock at 2**20 per second, so this backup is ten minutes ahead.
        ahead = saved.next_epoch + 600 * 2**20
        cluster_id = saved.cluster_id if is_same_cluster else "old"
        edited = Backup(cluster_id, saved_at=saved.saved_at, next_epoch=ahead, parts=saved.parts)
        write_backup(backup_file, edited, force=True)
        summary = await operator.restore_backup(backup_file)
        # The higher epochs are listed as a difference only for a backup of another cluster.
        lists_epochs = any("epochs" in difference.change for difference in summary.differences)
        assert lists_epochs == (not is_same_cluster)
        assert (await operator.shard(NAMESPACE, "a")).epoch >= ahead


async def test_a_restore_of_the_largest_records_stays_within_the_request_size_limit(backup_file):
    reason = "\x01" * 1024  # six bytes each in JSON
    longest_keys = [str(number).zfill(256) for number in range(120)]
    records = [ShardRecord(key, pin="e", pin_reason=reason, parked=reason) for key in longest_keys]
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.import_shards(NAMESPACE, records)
        await operator.save_backup(backup_file)
        await replace_with_empty_cluster(cluster)
        await operator.restore_backup(backup_file)
        assert await operator.export_shards(NAMESPACE) == records


async def test_a_restore_after_leases_ended_returns_shards_to_their_owners_and_keeps_drains(
    backup_file,
):
    log = CallbackLog()
    async with (
        LocalCluster() as cluster,
        log.new_executor(cluster.endpoints, NAMESPACE, "e1"),
        log.new_executor(cluster.endpoints, NAMESPACE, "e2") as second,
    ):
        operator = cluster.operator()
        await cluster.place({"a": "e2", "b": "e2"})
        async with log.new_executor(cluster.endpoints, NAMESPACE, "e3"):
            await operator.drain_executor(NAMESPACE, "e3", reason="disk")
            await operator.save_backup(backup_file)
        await replace_with_empty_cluster(cluster)
        await cluster.advance(60)
        assert not second.running()
        await operator.restore_backup(backup_file)
        await cluster.advance(30)
        assert second.running().keys() == {"a", "b"}
        assert [drain.target for drain in await operator.drains(NAMESPACE)] == ["executor/e3"]


async def test_pools_and_ceilings_are_restored_and_override_a_saved_owner(backup_file):
    pool = {"name": "gold", "prefixes": ["gold-"], "labels": {"tier": "gold"}}
    log = CallbackLog()
    async with LocalCluster(policy={"pools": [pool], "max_shards_per_executor": 1}) as cluster:
        operator = cluster.operator()
        await operator.import_shards(
            NAMESPACE, [ShardRecord(key, executor="e1") for key in ("gold-1", "a", "b")]
        )
        await operator.save_backup(backup_file)
        await replace_with_empty_cluster(cluster)
        await operator.restore_backup(backup_file)
        async with (
            log.new_executor(cluster.endpoints, NAMESPACE, "e1"),
            log.new_executor(cluster.endpoints, NAMESPACE, "e2", labels={"tier": "gold"}),
        ):
            await cluster.advance(30)
            # The backup names e1 for all three shards. The pool sends "gold-1" to e2, and the
            # ceiling lets e1 take only one of the others.
            assert cluster.owners()["gold-1"] == "e2"
            assert sorted(cluster.owners().values()) == ["e1", "e2"]
