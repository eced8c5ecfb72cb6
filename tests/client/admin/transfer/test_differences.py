"""A restore lists the *differences* that it applied, or with `dry_run` would apply.

A restore adds a backup's policy, shards and operator actions to the cluster. With `replace=True`,
it also removes actions that the backup lacks. A difference is *destructive* if it overwrites or
removes something, or stops or moves shards.

`LocalCluster` is an in-process coordinator on virtual time. `cluster.place({key: executor})`
creates shards and moves them there, and `cluster.elect()` replaces the leader. `drain_shard` parks
a shard. `restore_with_hook` awaits `before_request(call)` before each HTTP request of a restore.

`backup_file` is a temporary path. A `CallbackLog` creates real executors, and records their starts
and stops in `calls`.
"""

import asyncio

import pytest

from shard_coordinator import ShardRecord, errors, views
from shard_coordinator.admin.transfer import operations
from shard_coordinator.admin.transfer.differences import Contents
from shard_coordinator.testing import LocalCluster
from tests.client.admin.transfer.clusters import (
    NAMESPACE,
    is_write,
    replace_with_empty_cluster,
    restore_with_hook,
    sender_with_hook,
)
from tests.client.callback_log import CallbackLog

GOLD = views.Pool("gold", prefixes=("gold-",), labels={"tier": "gold"})


def items_by_change(summary):
    return {difference.change: difference.items for difference in summary.differences}


async def fetch_backup_contents(operator):
    """Everything in a backup, except for times, owners and loads."""
    send = sender_with_hook(operator, before_request=lambda _: asyncio.sleep(0))  # an empty hook
    backup = await operations.fetch_backup(send)
    return Contents.of(backup, backup.saved_at)


async def test_a_pin_that_contradicts_the_saved_policy_is_refused_or_replaced(backup_file):
    async with (
        LocalCluster() as cluster,
        CallbackLog().new_executor(cluster.endpoints, NAMESPACE, "e1"),
    ):
        operator = cluster.operator()
        await cluster.place({"gold-1": "e1"})
        await operator.set_pool(NAMESPACE, GOLD)
        await operator.save_backup(backup_file)
        await operator.delete_pool(NAMESPACE, "gold")
        # e1 lacks the pool's label, so this pin is possible only while the pool is deleted.
        await operator.pin_shard(NAMESPACE, "gold-1", "e1", reason="test")
        for dry_run in (True, False):
            with pytest.raises(errors.Conflict, match="'gold-1' would be in pool 'gold'"):
                await operator.restore_backup(backup_file, dry_run=dry_run)
        for dry_run in (True, False):
            summary = await operator.restore_backup(backup_file, dry_run=dry_run, replace=True)
            assert items_by_change(summary) == {"add pools": ["gold"], "unpin": ["gold-1"]}
        assert (await operator.namespace(NAMESPACE)).policy.pools == (GOLD,)
        assert (await operator.shard(NAMESPACE, "gold-1")).pinned is None


async def test_a_restore_fails_if_a_pin_made_meanwhile_contradicts_the_saved_policy(backup_file):
    async with (
        LocalCluster() as cluster,
        CallbackLog().new_executor(cluster.endpoints, NAMESPACE, "e1"),
    ):
        operator = cluster.operator()
        await cluster.place({"gold-1": "e1"})
        await operator.set_pool(NAMESPACE, GOLD)
        await operator.save_backup(backup_file)
        await operator.delete_pool(NAMESPACE, "gold")

        async def pin_shard(call):
            # Pin the shard after the checks, just before the policy is written. e1 lacks the label
            # of the saved pool, so the two contradict each other.
            if is_write(call) and call.method == "PUT":
                await operator.pin_shard(NAMESPACE, "gold-1", "e1", reason="test")

        with pytest.raises(errors.Conflict, match="unpin"):
            await restore_with_hook(operator, backup_file, before_request=pin_shard)


async def test_the_differences_predict_a_restore_into_a_live_cluster(backup_file):
    log = CallbackLog()
    async with (
        LocalCluster(policy={"lease_ttl_s": 10}) as cluster,
        log.new_executor(cluster.endpoints, NAMESPACE, "e1"),
    ):
        operator = cluster.operator()
        await cluster.place(dict.fromkeys("abcd", "e1"))
        await operator.drain_shard(NAMESPACE, "a", reason="")  # an empty reason parks too
        await operator.pin_shard(NAMESPACE, "b", "e1", reason="test", expires_in_s=2)
        await operator.drain_host(NAMESPACE, "h1", reason="test")
        await operator.save_backup(backup_file)
        # Make the cluster differ from the backup in parks, drains, shards, pools and policy.
        await operator.undrain_shard(NAMESPACE, "a")
        await operator.undrain_host(NAMESPACE, "h1")
        await operator.retire_shard(NAMESPACE, "c")
        await operator.set_pool(NAMESPACE, GOLD)
        await operator.change_policy(NAMESPACE, {"lease_ttl_s": 30})
        await cluster.place({"later": "e1"})
        await operator.drain_shard(NAMESPACE, "d", reason="")
        await cluster.advance(5)
        before = await fetch_backup_contents(operator)
        predicted = await operator.restore_backup(backup_file, dry_run=True)
        # The pin of "b" has expired, so it is not restored. The newer park of "d" remains.
        assert items_by_change(predicted) == {
            "change lease_ttl_s": ["30.0 -> 10.0"],
            "delete pools": ["gold"],
            "park": ["a"],
            "drain": ["host h1"],
            "create shards": ["c"],
        }
        harmless = [
            difference.change
            for difference in predicted.differences
            if not difference.is_destructive
        ]
        assert harmless == ["create shards"]
        # The dry run changed nothing, and the real run does what it predicted.
        assert await fetch_backup_contents(operator) == before
        assert await operator.restore_backup(backup_file) == predicted
        # `replace` also removes the newer park. After that, nothing differs.
        assert items_by_change(await operator.restore_backup(backup_file, replace=True)) == {
            "unpark": ["d"]
        }
        assert items_by_change(await operator.restore_backup(backup_file, replace=True)) == {}
        # A shard that is newer than the backup keeps running throughout.
        assert ("e1", "stop", "later") not in log.calls


@pytest.mark.parametrize(
    ("limit", "change"), [(2, "park"), (1, "add the saved shards and actions")]
)
async def test_a_namespace_in_its_claim_window_is_compared_only_if_it_is_small(
    backup_file, monkeypatch, limit, change
):
    """The namespace has two shards. If that is above the limit, the restore does not read them.

    It then lists one general change in place of the park. Neither counts as destructive, because
    the namespace is not yet in service.
    """
    monkeypatch.setattr(operations, "COMPARED_IN_RECOVERY_MAX", limit)
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.create_namespace("fixed", kind="fixed", shard_count=2)
        await operator.drain_shard("fixed", "1", reason="test")
        await operator.save_backup(backup_file)
        # Creating the namespace again loses the park, and opens a claim window.
        await operator.delete_namespace("fixed")
        await operator.create_namespace("fixed", kind="fixed", shard_count=2)
        (difference,) = (await operator.restore_backup(backup_file)).differences
        assert (difference.change, difference.is_destructive) == (change, False)
        assert (await operator.shard("fixed", "1")).state == "parked"


@pytest.mark.heavy
@pytest.mark.parametrize("fails_after", [None, 1, 2, 3, 5, 7, 9])
async def test_replace_makes_a_standby_equal_to_the_backup(tmp_path, fails_after):
    """Restore an older backup, then a newer one with `replace`.

    The second restore is interrupted after `fails_after` writes, unless that is None, and repeated.
    """
    older, newer = tmp_path / "older", tmp_path / "newer"
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        async with CallbackLog().new_executor(cluster.endpoints, NAMESPACE, "e1"):
            await operator.import_shards(
                NAMESPACE,
                [ShardRecord("a", pin="e1", parked=""), ShardRecord("deleted", parked="")],
            )
            await operator.drain_executor(NAMESPACE, "e1", reason="test", force=True)
            await operator.cordon_zone(NAMESPACE, "west")
            await operator.drain_host(NAMESPACE, "h1", reason="test", expires_in_s=3600)
            await operator.pause_balance(NAMESPACE, reason="test")
            await operator.save_backup(older)
            # Reverse each action or change its expiry, and save the newer backup.
            await operator.undrain_shard(NAMESPACE, "a")
            await operator.unpin_shard(NAMESPACE, "a")
            await operator.retire_shard(NAMESPACE, "deleted")
            await operator.undrain_executor(NAMESPACE, "e1")
            await operator.uncordon_zone(NAMESPACE, "west")
            await operator.undrain_host(NAMESPACE, "h1")
            await operator.drain_host(NAMESPACE, "h1", reason="test")
            await operator.pause_balance(NAMESPACE, reason="test", expires_in_s=3600)
            await operator.save_backup(newer)
            expected = await fetch_backup_contents(operator)
        # The emptied cluster plays the standby: a spare cluster that is kept current by restores.
        await replace_with_empty_cluster(cluster)
        await operator.restore_backup(older)
        writes = []

        async def fail(call):
            if is_write(call) and NAMESPACE in call.path:
                writes.append(call)
            if len(writes) > fails_after:
                raise errors.Unreachable("cut off")

        if fails_after:
            with pytest.raises(errors.Unreachable):
                await restore_with_hook(operator, newer, before_request=fail, replace=True)
            await cluster.elect()
        await operator.restore_backup(newer, replace=True)
        assert await fetch_backup_contents(operator) == expected


async def test_a_restore_brings_back_a_parks_expiry_and_skips_a_park_that_is_over(backup_file):
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.drain_shard(NAMESPACE, "brief", reason="", expires_in_s=2, create=True)
        saved = await operator.drain_shard(NAMESPACE, "a", reason="", expires_in_s=600, create=True)
        await operator.save_backup(backup_file)
        await operator.drain_shard(NAMESPACE, "a", reason="")
        await cluster.advance(5)
        summary = await operator.restore_backup(backup_file)
        assert items_by_change(summary) == {"change the expiry of parks": ["a"]}
        assert (await operator.shard(NAMESPACE, "a")).parked_until == saved.parked_until
        assert (await operator.shard(NAMESPACE, "brief")).parked is None
