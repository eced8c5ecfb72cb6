"""Saving a backup, which holds each namespace's policy, shards and operator actions.

Backups and exports are read in pages from one copy of the state. A node keeps at most `READS_MAX`
such reads open, and drops one after `IDLE_S` without a request.

`LocalCluster` is an in-process coordinator on virtual time, and `cluster.elect()` replaces its
leader.
"""

import errno
import json
import os

import pytest

from coordinator.api.http.paged_reads import IDLE_S, READS_MAX
from shard_coordinator import BadFile, ShardRecord, errors
from shard_coordinator.admin.transfer import operations
from shard_coordinator.admin.transfer.records import Page
from shard_coordinator.network import calls
from shard_coordinator.testing import LocalCluster
from tests.client.admin.transfer.clusters import (
    NAMESPACE,
    replace_with_empty_cluster,
    sender_with_hook,
)


async def test_a_refused_or_failed_save_keeps_the_earlier_file(backup_file, monkeypatch):
    def disk_full(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.save_backup(backup_file)
        await cluster.declare("a")
        assert (await operator.save_backup(backup_file)).shards == 1
        valid = backup_file.read_bytes()
        await replace_with_empty_cluster(cluster)
        # The empty cluster must not overwrite the good backup.
        with pytest.raises(BadFile, match="may have lost its state"):
            await operator.save_backup(backup_file)
        # `force` overrides that check, but then the disk is full.
        monkeypatch.setattr(os, "fsync", disk_full)
        with pytest.raises(OSError, match="No space"):
            await operator.save_backup(backup_file, force=True)
    assert {path: path.read_bytes() for path in backup_file.parent.iterdir()} == {
        backup_file: valid
    }


@pytest.mark.parametrize(
    ("has_election", "shards", "parked"), [(False, 1200, 0), (True, 1300, 1300)]
)
async def test_backup_shows_one_point_in_time(has_election, shards, parked):
    """Just before page 2 is read, an import adds 100 shards to the 1,200, and parks all of them.

    The backup normally has none of that change. An election makes the read start again, and the
    backup then has all of it.
    """
    has_changed = False

    async def add_and_park_shards_once(call):
        nonlocal has_changed
        is_mid_read = call.target.endswith("-2")  # a page token ends with the page number
        if is_mid_read and not has_changed:
            has_changed = True
            # `parked` is the reason. An empty one must count as a park too.
            records = [ShardRecord(key, parked="") for key in range(1300)]
            await operator.import_shards(NAMESPACE, records)
            if has_election:
                await cluster.elect()

    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.import_shards(NAMESPACE, [ShardRecord(key) for key in range(1200)])
        backup = await operations.fetch_backup(sender_with_hook(operator, add_and_park_shards_once))
    assert has_changed
    assert (backup.summary().shards, backup.summary().parked) == (shards, parked)


async def test_paged_reads_are_repeatable_bounded_and_tied_to_their_path():
    async def get(path, page=None):
        """Request the first page, or the one with this token. Send it once, without retries."""
        call = calls.read(path, Page).with_query(page=page)
        return json.loads((await cluster.operator().connection.once(call, timeout_s=1)).body)

    async with LocalCluster(shard_count=2) as cluster:
        # Open as many unfinished reads as a node allows.
        for _ in range(READS_MAX):
            token = (await get("/v1/backup"))["next_page"]
        # A page can be read twice, but not under another path, and no further read can begin.
        assert await get("/v1/backup", token) == await get("/v1/backup", token)
        with pytest.raises(errors.Conflict):
            await get(f"/v1/namespaces/{NAMESPACE}/export", token)
        with pytest.raises(errors.RateLimited):
            await get("/v1/backup")
        # Idle reads expire, which invalidates their tokens and makes room for new reads.
        await cluster.advance(IDLE_S + 1)
        with pytest.raises(errors.Conflict):
            await get("/v1/backup", token)
        assert (await get("/v1/backup"))["part"]["namespace"] == NAMESPACE


async def test_unfinished_exports_do_not_block_a_backup(backup_file):
    async with LocalCluster(shard_count=2) as cluster:
        operator = cluster.operator()
        # Request only the first page of an export, as often as the node allows open reads.
        export = calls.read(f"/v1/namespaces/{NAMESPACE}/export", Page)
        for _ in range(READS_MAX):
            await operator.connection.once(export, timeout_s=1)
        started = cluster.now()
        assert (await operator.save_backup(backup_file)).shards == 2
        assert cluster.now() - started < 1
