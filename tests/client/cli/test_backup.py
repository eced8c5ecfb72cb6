"""`shardctl backup` saves, verifies and restores namespaces, and asks before it deletes anything.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`).
`FakeTerminal(text)` is a terminal on which the user types `text`.
"""

import asyncio
import io

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.client.cli_run import FakeTerminal
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_deleted_namespace_is_restored(shardctl, operator, namespace, tmp_path):
    shards_csv, backup = tmp_path / "shards.csv", tmp_path / "cluster.backup"
    # The apostrophe, which an export also writes, keeps a spreadsheet from running the key `=1+1`.
    shards = "key,executor,load,pinned\n2,e1,0.1,true\n10,e2,1234.567,false\n'=1+1,,,false\n"
    shards_csv.write_text(shards)
    await shardctl(f"shard import {shards_csv}")
    assert (await shardctl(f"backup save {backup}")).status == 0
    assert namespace in (await shardctl(f"backup verify {backup} -o json")).json["namespaces"]
    await operator.delete_namespace(namespace)
    # The fixture passes `-n`, which does not limit a restore, and is refused without `--only`.
    assert "use --only" in (await shardctl(f"backup restore {backup}")).err
    assert "3 shards" in (await shardctl(f"backup restore {backup} --only {namespace}")).err
    assert (await shardctl("shard export")).out == shards
    # `abandon` ends a restore that was interrupted. It also succeeds after a complete one.
    assert "ended the restore" in (await shardctl("backup abandon --yes")).err


async def test_file_errors_are_one_line(shardctl, tmp_path):
    missing, shards_csv = tmp_path / "no" / "file", tmp_path / "shards.csv"
    shards_csv.write_text("key\na\n")
    for verb, file, message in (
        ("save", missing, "cannot write"),
        ("save", shards_csv, "exists and is not a backup"),
        ("verify", missing, "cannot read"),
        ("verify", shards_csv, "is not a backup"),
    ):
        result = await shardctl(f"backup {verb} {file}")
        assert result.status == cli_errors.REFUSED
        assert result.err.count("\n") == 1
        assert message in result.err


async def prepare_destructive_restore(shardctl, namespace, folder):
    """Save a backup and then add the pool "eu". Return the command whose restore deletes it."""
    await shardctl(f"backup save {folder / 'backup'}")
    await shardctl("pool set eu --prefix eu/ --zone eu")
    return f"backup restore {folder / 'backup'} --only {namespace}"


@pytest.mark.parametrize(
    ("stdin", "option", "status", "keeps_pool"),
    [
        pytest.param(FakeTerminal("no\n"), "", cli_errors.USAGE, True, id="declined"),
        pytest.param(FakeTerminal(), "--dry-run", 0, True, id="dry run"),
        pytest.param(FakeTerminal("restore\n"), "", 0, False, id="confirmed"),
        pytest.param(FakeTerminal(), "--yes", 0, False, id="--yes"),
        pytest.param(io.StringIO(), "", 0, False, id="no terminal"),
    ],
)
async def test_only_a_terminal_asks_before_it_overwrites_a_namespace_without_executors(
    shardctl, namespace, tmp_path, monkeypatch, stdin, *, option, status, keeps_pool
):
    restore = await prepare_destructive_restore(shardctl, namespace, tmp_path)
    monkeypatch.setattr("sys.stdin", stdin)
    result = await shardctl(f"{restore} {option}")
    assert result.status == status
    # The destructive step is printed exactly once, whether or not the command asks.
    assert result.err.count(f"! {namespace}: delete pools: eu\n") == 1
    has_pool = (await shardctl("pool show eu")).status == 0
    assert has_pool == keeps_pool


async def test_a_script_needs_yes_to_overwrite_a_namespace_in_service(
    shardctl, new_executor, operator, namespace, *, tmp_path, monkeypatch
):
    monkeypatch.setattr("sys.stdin", io.StringIO())
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        restore = await prepare_destructive_restore(shardctl, namespace, tmp_path)
        refused = await shardctl(restore)
        assert refused.status == cli_errors.USAGE
        assert f"executors run {namespace}. Confirmation required: pass --yes" in refused.err
        assert (await shardctl("pool show eu")).status == 0
        assert (await shardctl(f"{restore} --dry-run")).status == 0
        assert (await shardctl(f"{restore} --yes")).status == 0
        assert (await shardctl("pool show eu")).status == cli_errors.NOT_FOUND
        assert (await shardctl(restore)).status == 0  # nothing is destructive any more


async def test_a_restore_is_refused_if_the_namespace_changes_during_the_prompt(
    shardctl, operator, namespace, tmp_path, monkeypatch
):
    loop = asyncio.get_running_loop()

    def change_policy_and_confirm(*_, **__):
        change = operator.change_policy(namespace, {"lease_ttl_s": 30})
        asyncio.run_coroutine_threadsafe(change, loop).result()
        return "restore"

    restore = await prepare_destructive_restore(shardctl, namespace, tmp_path)
    monkeypatch.setattr("sys.stdin", FakeTerminal())
    monkeypatch.setattr("click.prompt", change_policy_and_confirm)
    result = await shardctl(restore)
    assert result.status == cli_errors.CONFLICT
    assert "nothing was changed" in result.err
    assert (await operator.namespace(namespace)).policy.lease_ttl_s == 30
