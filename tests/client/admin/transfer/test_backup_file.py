"""A backup file of the first version stays readable, and a damaged or unsuitable one is refused.

A backup holds namespaces with their policies, shards and operator actions, and `restore_backup`
recreates them in a cluster. `LocalCluster` is an in-process coordinator on virtual time. The
`backup_file` fixture is a path for a temporary file.
"""

from pathlib import Path

import pytest

from shard_coordinator import BadFile, ShardRecord, errors
from shard_coordinator.admin.transfer.backup_file import read_backup
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import CallbackLog

# Saved by the first version with backups. Never regenerate it.
VERSION_1_BACKUP = Path(__file__).parent / "version_1.backup"


async def test_a_version_1_backup_restores():
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        # The file holds the namespaces "tenants" and "sessions". Every value below comes from it,
        # including a cordon of the host h2.
        await operator.restore_backup(VERSION_1_BACKUP)
        assert await operator.export_shards("tenants") == [
            ShardRecord("acme", executor="e1", load=0.5, pin="e1", pin_reason="cache"),
            ShardRecord("bad", parked="crashes"),
            ShardRecord("zoë/1", executor="e2", load=0.25),
        ]
        assert (await operator.namespace("sessions")).shard_count == 2
        policy = (await operator.namespace("tenants")).policy
        assert (policy.lease_ttl_s, policy.mass_failure_hold_s) == (20, None)
        assert {d.target for d in await operator.drains("tenants")} == {"host/h1", "zone/west"}
        assert (await operator.balance("tenants")).paused
        async with CallbackLog().new_executor(cluster.endpoints, "tenants", "e9", host="h2"):
            await cluster.advance(1)
            assert (await operator.executor("tenants", "e9")).status == "cordoned"


def damaged_copies(valid: bytes):
    yield valid + b"x"
    lines = valid.splitlines(keepends=True)
    for missing in range(len(lines)):
        yield b"".join(lines[:missing] + lines[missing + 1 :])
    for offset in range(
        0, len(valid), 7
    ):  # a sample of offsets that covers all eight bit positions
        yield valid[:offset]
        flipped = bytearray(valid)
        flipped[offset] ^= 1 << (offset % 8)
        yield flipped


def test_an_extra_byte_a_missing_line_a_truncation_or_a_flipped_bit_is_detected(backup_file):
    for data in damaged_copies(VERSION_1_BACKUP.read_bytes()):
        backup_file.write_bytes(data)
        with pytest.raises(BadFile):
            read_backup(backup_file)


async def test_refused_restore_changes_nothing(backup_file):
    async with LocalCluster(namespace="tenants", shard_count=3) as cluster:
        operator = cluster.operator()
        before = await operator.namespaces()
        backup_file.write_bytes(VERSION_1_BACKUP.read_bytes().replace(b"crashes", b"crushes"))
        with pytest.raises(BadFile, match="damaged"):
            await operator.restore_backup(backup_file)
        backup_file.write_bytes(
            VERSION_1_BACKUP.read_bytes().replace(b'"version":1', b'"version":2')
        )
        with pytest.raises(BadFile, match="backup version 2"):
            await operator.restore_backup(backup_file)
        # The backup's namespace of that name is open, and the cluster's is fixed.
        with pytest.raises(errors.Conflict, match="'tenants' exists"):
            await operator.restore_backup(VERSION_1_BACKUP)
        with pytest.raises(BadFile, match="no namespace 'typo'"):
            await operator.restore_backup(VERSION_1_BACKUP, namespaces=["typo"])
        await operator.restore_backup(VERSION_1_BACKUP, namespaces=["sessions"], dry_run=True)
        assert await operator.namespaces() == before
