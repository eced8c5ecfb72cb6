"""`shardctl` tells the operator what a command will do, and what it really did.

A dry run gives the same warnings as the real run, a destructive restore asks first, and an import
that fails midway says how far it got. The `shardctl` fixture runs the command against a real node,
in a namespace of the test's own.

A result has the exit code (`status`), stdout (`out`, also as `lines` and `json`) and stderr
(`err`). `CallbackLog().new_executor` is a real executor. `FakeTerminal(text)` is a terminal on
which the user types `text`. The namespace has a lease of 1.5 s and balancing off, and the cluster
has one node. `backup abandon` ends an unfinished restore.
"""

import asyncio
import gzip
import itertools
import re
import signal
import sys

import pytest

from shard_coordinator import Operator, errors
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.transfer import operations
from tests.api.nodes import cluster_settings, running_nodes
from tests.client import cli_run
from tests.client.callback_log import CallbackLog
from tests.client.cli_run import FakeTerminal
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


def warnings(result):
    return [line for line in result.err.splitlines() if line.startswith("warning: ")]


@pytest.mark.parametrize(
    ("before", "command", "expected"),
    [
        ("", "pool set eu --prefix eu/ --zone typo", "no executor accepts shards in pool 'eu'"),
        ("", "pool set eu --prefix eu/ --zone eu", "no executor accepts shards in pool 'default'"),
        ("", "namespace update {} --set max_shards_per_executor=1", "leaves room for 1"),
        ("", "namespace create {} --set lease_ttl_s=60", "to apply lease_ttl_s 1.5 -> 60"),
        ("executor cordon e1", "executor cordon e1 --expires-in 1h", "replaces its expiry (never)"),
        (
            "executor drain e1 --reason r --expires-in 1h --force --yes",
            "executor drain e1 --reason r",
            "replaces its expiry (20",  # the start of a date
        ),
        ("", "executor undrain e1", "had no drain"),
        ("executor cordon --zone eu", "executor uncordon e1", "still covers e1"),
        ("executor cordon e1", "executor undrain --zone eu", "still covers e1"),
        ("", "executor uncordon e1", "had no cordon"),
        ("", "shard unpin a", "was not pinned"),
        ("", "shard undrain a", "was not parked"),
        ("shard drain a --reason r", "shard pin a --to e1", "stays parked"),
        ("balance pause --reason r", "balance resume", "while balancer.mode is off"),
        ("", "backup abandon --yes", "no restore was holding"),
    ],
)
async def test_a_dry_run_and_its_real_run_give_the_same_warning(
    shardctl, cluster, namespace, *, before, command, expected
):
    """`before` is a command that sets the scene, and `{}` stands for the namespace."""
    await shardctl("shard", "declare", "a", "b")
    async with CallbackLog().new_executor(
        cluster.endpoints, namespace, "e1", zone="eu", leave_timeout_s=0.1
    ) as executor:
        await until(lambda: len(executor.running()) == 2)
        if before:
            assert (await shardctl(*before.split())).status == 0
        args = command.format(namespace).split()
        predicted, real = await shardctl(*args, "--dry-run"), await shardctl(*args)
    assert (predicted.status, real.status) == (0, 0)
    assert expected in warnings(real)[-1]
    # The "still covers" cases also warn that the target had no drain or cordon of its own.
    assert len(warnings(real)) == (2 if "still covers" in expected else 1)
    assert warnings(predicted) == warnings(real)


async def test_a_dry_run_predicts_that_no_node_can_take_the_leadership(shardctl):
    for options in (["--dry-run"], []):
        result = await shardctl("cluster", "transfer-leader", *options)
        assert (result.status, "is not connected" in result.err) == (cli_errors.CONFLICT, True)


@pytest.mark.parametrize("action", ["drain", "cordon"])
@pytest.mark.parametrize("is_upgraded", [True, False])
async def test_a_repeated_action_replaces_the_expiry_only_once_every_node_is_upgraded(
    shardctl, cluster, namespace, monkeypatch, *, action, is_upgraded
):
    node = cluster.nodes["n1"]
    if not is_upgraded:
        # As if some node still ran an older release, whose log format cannot change an expiry.
        monkeypatch.setattr(type(node.consensus), "format_for_all", 2)
    args = ("executor", action, "--host", "h1", "--reason", "r")
    await shardctl(*args, "--expires-in", "1h")
    result = await shardctl(*args)  # without an expiry
    # The node's only drain or cordon. Its `until_ms` is the expiry.
    (record,) = getattr(node.store.state.namespaces[namespace], f"{action}s").values()
    assert result.status == 0
    has_lost_expiry = record.until_ms is None
    assert has_lost_expiry == is_upgraded
    assert ("keeps its expiry" in result.err) != is_upgraded


@pytest.mark.parametrize("action", ["drain", "cordon"])
async def test_an_action_on_an_executor_that_left_can_be_ended(
    shardctl, cluster, namespace, action
):
    async with CallbackLog().new_executor(cluster.endpoints, namespace, "e1"):
        assert (await shardctl("executor", action, "e1", "--reason", "r")).status == 0
    for expected in (0, cli_errors.NOT_FOUND):  # the second time, nothing is left to end
        for options in (["--dry-run"], []):
            assert (await shardctl("executor", f"un{action}", "e1", *options)).status == expected


async def test_declaring_or_importing_a_shard_that_is_being_deleted_reports_the_conflict(
    shardctl, cluster, namespace, tmp_path
):
    (file := tmp_path / "shards.csv").write_text("key\na\n")
    may_stop = asyncio.Event()

    async def stop(_):
        await may_stop.wait()

    await shardctl("namespace", "update", namespace, "--set", "handoff.release_timeout_s=60")
    await shardctl("shard", "declare", "a")
    async with CallbackLog().new_executor(
        cluster.endpoints, namespace, "e1", on_stop=stop
    ) as executor:
        await until(executor.running)
        # The deletion waits for the blocked stop. Declaring and importing the key must both say so.
        await shardctl("shard", "delete", "a", "--yes")
        declared = await shardctl("shard", "declare", "a")
        imported = await shardctl("shard", "import", str(file))
        may_stop.set()
    assert "is being deleted" in declared.err
    assert (imported.status, "applied 0 rows" in imported.err) == (cli_errors.CONFLICT, True)


@pytest.fixture
def restore(shardctl, namespace, tmp_path):
    """A function that restores the test's namespace from the file of `add_pool_after_backup`."""
    return lambda *options: shardctl(
        "backup", "restore", str(tmp_path / "backup"), "--only", namespace, *options
    )


async def add_pool_after_backup(shardctl, tmp_path):
    """Save a backup and then add a pool, which a restore would delete."""
    await shardctl("backup", "save", str(tmp_path / "backup"))
    await shardctl("pool", "set", "eu", "--prefix", "eu/", "--zone", "eu")


@pytest.mark.parametrize(
    ("typed", "options", "status", "keeps_pool"),
    [
        ("no\n", [], cli_errors.USAGE, True),
        ("", ["--dry-run"], 0, True),
        ("restore\n", [], 0, False),
        ("", ["--yes"], 0, False),
        (None, [], 0, False),  # no terminal
    ],
)
async def test_only_a_terminal_asks_before_a_destructive_restore(
    shardctl, restore, namespace, tmp_path, monkeypatch, *, typed, options, status, keeps_pool
):
    await add_pool_after_backup(shardctl, tmp_path)
    if typed is not None:
        monkeypatch.setattr("sys.stdin", FakeTerminal(typed))
    result = await restore(*options)
    assert result.status == status
    # The destructive step is printed exactly once, whether or not the command asks.
    assert result.err.count(f"! {namespace}: delete pools: eu\n") == 1
    assert ((await shardctl("pool", "show", "eu")).status == 0) == keeps_pool


async def test_a_restore_is_refused_if_the_namespace_changes_during_the_prompt(
    shardctl, restore, operator, namespace, *, tmp_path, monkeypatch
):
    loop = asyncio.get_running_loop()

    def change_policy_and_confirm(*_, **__):
        change = operator.change_policy(namespace, {"lease_ttl_s": 30})
        asyncio.run_coroutine_threadsafe(change, loop).result()
        return "restore"

    await add_pool_after_backup(shardctl, tmp_path)
    monkeypatch.setattr("sys.stdin", FakeTerminal())
    monkeypatch.setattr("click.prompt", change_policy_and_confirm)
    result = await restore()
    assert (result.status, "nothing was changed" in result.err) == (cli_errors.CONFLICT, True)
    assert (await operator.namespace(namespace)).policy.lease_ttl_s == 30


def fail_second_batch(monkeypatch, fail):
    """Import two rows per request, and call `fail` in place of the second request."""
    send, batches = Operator._send, itertools.count(1)

    async def failing(self, call, timeout_s=None):
        if call.path.endswith("/import") and next(batches) == 2:
            await fail()
        return await send(self, call, timeout_s)

    monkeypatch.setattr(operations, "BATCH_RECORDS", 2)
    monkeypatch.setattr(Operator, "_send", failing)


@pytest.fixture
def five_rows(tmp_path):
    (file := tmp_path / "shards.csv").write_text("key\na\nb\nc\nd\ne\n")
    return str(file)


@pytest.mark.parametrize(
    ("error", "status", "expected"),
    [
        (errors.Conflict, cli_errors.CONFLICT, "applied 2 of 5 rows;"),
        (errors.Unreachable, cli_errors.UNREACHABLE, "applied 2 of 5 rows, and possibly 2 more;"),
    ],
)
async def test_a_failed_import_says_how_many_rows_were_applied(
    shardctl, five_rows, monkeypatch, *, error, status, expected
):
    async def fail():
        raise error("failed")

    fail_second_batch(monkeypatch, fail)
    result = await shardctl("shard", "import", five_rows)
    assert (result.status, expected in result.err) == (status, True)
    assert (await shardctl("shard", "list", "-o", "name")).lines == ["a", "b"]


async def test_an_expired_pin_is_not_reported_as_imported(shardctl, tmp_path):
    (file := tmp_path / "pins.csv").write_text(
        "key,pinned_to,pinned_until\na,e1,2020-01-01T00:00Z\n"
    )
    result = await shardctl("shard", "import", str(file))
    assert "0 pinned" in result.err
    assert warnings(result) == ["warning: 1 pins have expired and are skipped"]


@pytest.mark.parametrize("encode", [bytes, gzip.compress], ids=["plain", "gzip"])
async def test_an_export_replaces_an_export_but_not_a_backup(shardctl, tmp_path, encode):
    file = tmp_path / "file"
    await shardctl("backup", "save", str(file))
    file.write_bytes(saved := encode(file.read_bytes()))
    result = await shardctl("shard", "export", str(file))
    assert result.status == cli_errors.REFUSED
    assert "is a backup" in result.err
    assert file.read_bytes() == saved
    # An earlier export may be overwritten.
    file.write_bytes(encode(b"key\nold\n"))
    assert (await shardctl("shard", "export", str(file))).status == 0


@pytest.mark.parametrize("command", ["export", "export -o jsonl", "list -o json", "list -o jsonl"])
async def test_a_terminal_gets_no_control_characters(shardctl, monkeypatch, command):
    await shardctl("shard", "declare", "a")
    await shardctl("shard", "drain", "a", "--reason", "x\x1b]0;title\x07\x9b2J")
    # A pipe gets the control character unchanged, and a terminal gets it escaped.
    assert "\x9b" in (await shardctl("shard", *command.split())).out
    monkeypatch.setattr(cli_run, "OutputStream", FakeTerminal)
    out = (await shardctl("shard", *command.split())).out
    assert "\\u009b2J" in out
    assert out.replace("\n", "").lstrip("\ufeff").isprintable()


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_an_interrupted_import_says_how_many_rows_were_applied(
    cluster, operator, namespace, tmp_path, number
):
    (file := tmp_path / "shards.csv").write_text("key\n" + "\n".join(map(str, range(30_000))))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "shard_coordinator.cli.main", "--endpoints", cluster.endpoints[0]),
        *("-n", namespace, "shard", "import", str(file)),
        stderr=asyncio.subprocess.PIPE,
    )
    shards = cluster.nodes["n1"].store.state.namespaces[namespace].shards
    async with asyncio.timeout(60):
        while not shards:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        process.send_signal(number)
        _, err = await process.communicate()
    assert process.returncode == cli_errors.INTERRUPTED
    # The rows that exist are those reported as applied, plus at most those reported as possible.
    applied, more = re.search(rb"applied (\d+) of 30000 rows(?:.*possibly (\d+))?", err).groups(0)
    assert 0 <= (await operator.namespace(namespace)).shards - int(applied) <= int(more)


@pytest.mark.long
async def test_a_warning_arrives_intact_through_the_leader_and_through_followers():
    settings = cluster_settings(count=3)
    async with (
        running_nodes(*settings),
        Operator([node_settings.api_url for node_settings in settings]) as operator,
    ):
        await operator.create_namespace("jobs")
        for node_settings in settings:
            args = ("-n", "jobs", "executor", "undrain", "--zone", "zoë, 1%")
            result = await asyncio.to_thread(
                cli_run.run_shardctl, "--endpoints", node_settings.api_url, *args
            )
            assert "warning: zone zoë, 1% had no drain of its own" in warnings(result)
