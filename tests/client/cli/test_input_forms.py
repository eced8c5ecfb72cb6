"""`shardctl` copes with what users really type or pipe into it.

That includes mistyped hosts, other capitalisation, values that look like options, and key lists
with a byte order mark, blank lines and duplicates. The `shardctl` fixture runs the command against
a real node, in a namespace of the test's own.

A result has the exit code (`status`), stdout (`out`, also as `lines` and `json`) and stderr
(`err`). `CallbackLog().new_executor(..., "e1")` is a real executor on the host "host-e1".
"""

import io

import pytest

from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.targets import closest_host
from shard_coordinator.hashing import shard_for
from tests.client.callback_log import CallbackLog

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_drain_with_wait_fails_for_an_unknown_host_and_suggests_a_known_one(
    shardctl, cluster, namespace
):
    # "--profile" is the reason here, and must not be taken for the option of that name.
    drain = ("executor", "drain", "--reason", "--profile", "-o", "JSON", "--host")
    async with CallbackLog().new_executor(cluster.endpoints, namespace, "e1"):
        mistyped = await shardctl(*drain, "HOST-E1", "--wait")
    assert (mistyped.status, mistyped.json["reason"]) == (cli_errors.NOT_FOUND, "--profile")
    assert "did you mean 'host-e1'?" in mistyped.err
    # No progress line suggests that the drain succeeded.
    assert "0 of 0" not in mistyped.err
    assert (await shardctl("drain", "wait", mistyped.json["id"])).status == cli_errors.NOT_FOUND
    # A host whose executor has left is still known. Without --wait, any host is accepted.
    assert (await shardctl(*drain, "host-e1", "--wait")).status == 0
    assert (await shardctl(*drain, "future")).status == 0
    # The suggestion prefers a host's full name to a merely similar one.
    assert closest_host("VM", ["vm2", "vm.example.com"]) == "vm.example.com"


async def test_piped_keys_are_declared_listed_in_natural_order_and_deleted(shardctl, monkeypatch):
    # The argument "-" reads keys from stdin, here "room 10", "room 2" (twice) and "z".
    monkeypatch.setattr("sys.stdin", io.StringIO("\ufeffroom 10\r\n\r\nroom 2 \r\nroom 2\nz"))
    assert (await shardctl("shard", "declare", "a", "-")).status == 0
    assert "has no keys" in (await shardctl("shard", "declare", "-")).err  # stdin is used up
    assert (await shardctl("shard", "delete", "a")).status == cli_errors.USAGE  # no --yes
    assert (await shardctl("shard", "delete", "z", "--yes")).status == 0
    assert (await shardctl("shard", "list", "-o", "name")).lines == ["a", "room 2", "room 10"]


async def test_lookup_and_status_of_a_fixed_namespace(shardctl):
    await shardctl("namespace", "create", "dozen", "--kind", "Fixed", "--shard-count", "12")
    # `lookup` hashes each key to one of the 12 shards, as `shard_for` does.
    result = await shardctl("shard", "lookup", "acme", "42", "-n", "dozen", "-o", "name")
    assert result.lines == [shard_for("acme", 12), shard_for("42", 12)]
    status = await shardctl("status", "-n", "dozen")
    assert status.lines[0].startswith("1 of 1 nodes reachable, leader ")
    # The columns begin with name, kind, shards, executors and balancer mode.
    # The row ends with the imbalance (none yet), and the numbers of open and finished drains.
    assert status.lines[3].split() == ["dozen", "fixed", "12", "0", "on", "-", "0", "0"]
    # A note about the namespace follows the table.
    assert status.lines[4].startswith("dozen: ")
    assert (await shardctl("status", "-n", "dozen", "-o", "json")).json["cluster"]["has_quorum"]
