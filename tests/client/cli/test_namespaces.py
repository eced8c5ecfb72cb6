"""The output and exit codes of `shardctl namespace` and `shardctl status`.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`).
`FakeTerminal(text)` is a terminal on which the user types `text`.
"""

import io
import json

import pytest

from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.wire.hashing import shard_for
from tests.client.cli_run import FakeTerminal

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_namespace_is_created_listed_updated_shown_and_deleted(shardctl):
    result = await shardctl("namespace create grid --shard-count 8 -o json")
    assert result.status == 0
    assert (result.json["kind"], result.json["shard_count"]) == ("fixed", 8)
    assert "grid is set up" in result.err
    listed = await shardctl("namespace list")
    assert listed.rows[0] == ["NAMESPACE", "KIND", "SHARDS", "EXECUTORS", "BALANCER"]
    assert ["grid", "fixed", "8", "0", "on"] in listed.rows
    assert "grid" in (await shardctl("namespace list -o name")).lines
    changed = await shardctl(
        "namespace update grid --set balancer.mode=off --set lease_ttl_s=5 --reason 'a quiet night'"
    )
    assert (changed.status, changed.out) == (0, "")
    # This `-n` overrides the one that the fixture passes. `--orders` selects operator actions.
    actions = await shardctl("events list -n grid --orders -o jsonl")
    assert json.loads(actions.lines[-1])["reason"] == "a quiet night"
    result = await shardctl("namespace show grid")
    assert ["policy.balancer.mode", "off"] in result.rows
    assert ["policy.lease_ttl_s", "5"] in result.rows
    assert (await shardctl("namespace delete grid --yes")).status == 0
    assert (await shardctl("namespace show grid")).status == cli_errors.NOT_FOUND


async def test_delete_requires_yes_without_a_terminal(shardctl, namespace, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO(""))
    result = await shardctl(f"namespace delete {namespace}")
    assert result.status == cli_errors.USAGE
    assert "--yes" in result.err
    assert (await shardctl(f"namespace show {namespace}")).status == 0


async def test_a_deletion_is_confirmed_by_typing_the_name(shardctl, monkeypatch):
    await shardctl("namespace create grid --shard-count 8")
    monkeypatch.setattr("sys.stdin", FakeTerminal("gird\n"))
    assert (await shardctl("namespace delete grid")).status == cli_errors.USAGE
    assert (await shardctl("namespace show grid")).status == 0
    monkeypatch.setattr("sys.stdin", FakeTerminal("grid\n"))
    assert (await shardctl("namespace delete grid")).status == 0


async def test_a_dry_run_changes_nothing(shardctl):
    preview = await shardctl("namespace create grid --shard-count 8 --dry-run")
    assert (preview.status, preview.out) == (0, "")
    assert "would create" in preview.err
    as_json = await shardctl("namespace create grid --dry-run -o json")
    assert as_json.json["dry_run"] is True
    assert (await shardctl("namespace show grid")).status == cli_errors.NOT_FOUND


async def test_a_policy_that_has_changed_meanwhile_is_a_conflict(shardctl, namespace):
    # `--if-version` applies the change only if the policy is at that version, which it is not.
    result = await shardctl(f"namespace update {namespace} --set lease_ttl_s=5 --if-version 99")
    assert result.status == cli_errors.CONFLICT


async def test_lookup_and_status_of_a_fixed_namespace(shardctl):
    await shardctl("namespace create dozen --kind Fixed --shard-count 12")
    # `lookup` hashes each key to one of the 12 shards, as `shard_for` does.
    result = await shardctl("shard lookup acme 42 -n dozen -o name")
    assert result.lines == [shard_for("acme", 12), shard_for("42", 12)]
    status = await shardctl("status -n dozen")
    assert status.lines[0].startswith("1 of 1 node reachable, leader ")
    # The table of namespaces has its first row in the fourth line.
    # The columns begin with name, kind, shards, executors and balancer mode.
    # The row ends with the imbalance (none yet), and the numbers of open and finished drains.
    assert status.rows[3] == ["dozen", "fixed", "12", "0", "on", "-", "0", "0"]
    # A note about the namespace follows the table.
    assert status.lines[4].startswith("dozen: ")
    assert (await shardctl("status -n dozen -o json")).json["cluster"]["has_quorum"]
    await shardctl("namespace delete dozen --yes")  # other tests share the node
