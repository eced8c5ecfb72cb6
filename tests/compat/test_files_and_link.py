"""Backups, export files and the link between web workers stay compatible with the releases.

The fixtures were recorded by running each release. New fields are allowed. A *backup* holds the
namespaces of a cluster, and an *export file* lists the shards of one. A *web worker* is an instance
of an ASGI application whose `ShardMiddleware` joins as an executor. The *link* is the connection
over which one worker forwards requests to another.
"""

import json

import msgspec
import pytest

from shard_coordinator import Operator
from shard_coordinator.admin.transfer.shard_file import parse_shards
from tests.client.cluster import InProcessCluster
from tests.compat.compare import lost_or_changed_values
from tests.compat.release import read_fixture_of_each_release, versions_and_keys
from tests.compat.scope_key_script import forwarded_scope_keys
from tests.compat.socket_link_script import exchange_messages, link_names

TRANSFERS = read_fixture_of_each_release("transfer.msgpack.gz")
"""A "backup" file, and "exports": by file name, its "data" and the "shards" that were read."""
EXPORTS = {version: transfer["exports"] for version, transfer in TRANSFERS.items()}
SOCKET_LINKS = read_fixture_of_each_release("socket_link.msgpack.gz")
SOCKET_EXCHANGES = {version: link["exchanges"] for version, link in SOCKET_LINKS.items()}
SCOPE_KEYS = read_fixture_of_each_release("scope_keys.json")


def backup_contents(data):
    """Return the parts of a backup, without the time of saving and the measured loads."""
    _header, *parts, _trailer = map(json.loads, data.splitlines())
    record_parts = [part["records"] for part in parts if "records" in part]
    for records in record_parts:
        del records["saved_at_ms"]
        for shard in records.get("shards", ()):
            shard.pop("load", None)
            shard.pop("load_weight", None)  # decays with the age of the load
    return parts


@pytest.mark.heavy
@pytest.mark.parametrize("version", TRANSFERS)
async def test_backup_is_restored_whole(tmp_path, version):
    backup = TRANSFERS[version]["backup"]
    (tmp_path / "released").write_bytes(backup)
    # Restore the released backup into one real node and save it again; nothing may be lost. `start`
    # always creates a namespace, which is deleted so that the node is empty.
    cluster = InProcessCluster(node_count=1)
    await cluster.start("unrelated")
    try:
        async with Operator(cluster.endpoints) as operator:
            await operator.delete_namespace("unrelated")
            await operator.restore_backup(tmp_path / "released")
            await operator.save_backup(tmp_path / "current")
    finally:
        await cluster.stop()
    current = backup_contents((tmp_path / "current").read_bytes())
    assert lost_or_changed_values(backup_contents(backup), current) == []


@pytest.mark.parametrize(("version", "name"), versions_and_keys(EXPORTS))
def test_export_file_is_read_whole(version, name):
    recorded = EXPORTS[version][name]
    shards, notes = parse_shards(recorded["data"].decode("utf-8-sig"), name)
    # No row or column was skipped.
    assert notes == []
    assert lost_or_changed_values(recorded["shards"], msgspec.to_builtins(shards)) == []


@pytest.mark.parametrize(("version", "name"), versions_and_keys(SOCKET_EXCHANGES))
async def test_workers_send_the_recorded_messages_over_a_socket(version, name):
    recorded = SOCKET_EXCHANGES[version][name]
    assert lost_or_changed_values(recorded, await exchange_messages(name)) == []


@pytest.mark.heavy
@pytest.mark.parametrize("version", SCOPE_KEYS)
async def test_forwarded_requests_have_the_recorded_scope_keys(version):
    recorded = SCOPE_KEYS[version]
    assert lost_or_changed_values(recorded, await forwarded_scope_keys()) == []


@pytest.mark.parametrize("version", SOCKET_LINKS)
def test_the_socket_link_keeps_its_names(version):
    assert lost_or_changed_values(SOCKET_LINKS[version]["names"], link_names()) == []
