"""`shardctl shard import` and `export` copy shards from and to files, and report what they did.

In an imported file, `executor` is the *preferred owner*: an unassigned shard waits for it, while a
running shard stays where it is. With `pinned`, the shard is pinned there instead.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.
"""

import asyncio
import gzip
import itertools
import re
import signal

import pytest

from shard_coordinator import Operator, errors
from shard_coordinator.admin.transfer import operations
from shard_coordinator.cli import errors as cli_errors
from tests.client.cli.running import shardctl_process
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


# The apostrophe keeps a spreadsheet from running the key `=1+1` as a formula.
SHARDS = "key,executor,load,pinned\n2,e1,0.1,true\n10,e2,1234.567,false\n'=1+1,,,false\n"


@pytest.fixture
def shards_csv(tmp_path):
    path = tmp_path / "shards.csv"
    path.write_text(SHARDS)
    return str(path)


@pytest.mark.parametrize("name", ["out.csv", "out.jsonl", "out.json", "out.csv.gz"])
async def test_export_reads_back_exactly(
    shardctl, operator, namespace, shards_csv, tmp_path, *, name
):
    await shardctl(f"shard import {shards_csv}")
    assert (await shardctl(f"shard export {tmp_path / name}")).status == 0
    await operator.delete_namespace(namespace)
    await operator.create_namespace(namespace)
    assert (await shardctl(f"shard import {tmp_path / name}")).status == 0
    assert (await shardctl("shard export")).out == SHARDS


async def test_dry_run_reports_and_changes_nothing(
    shardctl, new_executor, operator, namespace, shards_csv
):
    # Shard "10" will run on e1, although the file gives it to e2, which has not joined.
    await operator.declare_shards(namespace, ["10"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        assert (await shardctl(f"shard import {shards_csv} --dry-run")).err.splitlines() == [
            "would import 3 shards: 2 new, 1 with a preferred owner, 1 pinned, 0 parked",
            "warning: 1 already run elsewhere and stay there",
            (
                "not joined yet: e2; unassigned shards wait up to 600 s for them, and then go to"
                " other executors, even if an old process still runs them"
            ),
        ]
        assert (await operator.namespace(namespace)).shards == 1


async def test_declaring_or_importing_a_shard_that_is_being_deleted_reports_the_conflict(
    shardctl, new_executor, namespace, tmp_path
):
    file = tmp_path / "shards.csv"
    file.write_text("key\na\n")
    may_stop = asyncio.Event()

    async def stop(_):
        await may_stop.wait()

    await shardctl(f"namespace update {namespace} --set handoff.release_timeout_s=60")
    await shardctl("shard declare a")
    async with new_executor("e1", on_stop=stop) as executor:
        await until(executor.running)
        # The deletion waits for the blocked stop.
        await shardctl("shard delete a --yes")
        declared = await shardctl("shard declare a")
        imported = await shardctl(f"shard import {file}")
        may_stop.set()
    assert "is being deleted" in declared.err
    assert imported.status == cli_errors.CONFLICT
    assert "applied 0 rows" in imported.err


@pytest.mark.parametrize(
    ("error", "status", "expected"),
    [
        (errors.Conflict, cli_errors.CONFLICT, "applied 2 of 5 rows;"),
        (errors.Unreachable, cli_errors.UNREACHABLE, "applied 2 of 5 rows, and possibly 2 more;"),
    ],
)
async def test_a_failed_import_says_how_many_rows_were_applied(
    shardctl, monkeypatch, error, status, expected, *, tmp_path
):
    send, import_requests = Operator._send, itertools.count(1)

    async def fail_second_import_request(self, call, timeout_s=None):
        if call.path.endswith("/import") and next(import_requests) == 2:
            raise error("failed")
        return await send(self, call, timeout_s)

    monkeypatch.setattr(operations, "BATCH_RECORDS", 2)  # rows per request
    monkeypatch.setattr(Operator, "_send", fail_second_import_request)
    file = tmp_path / "shards.csv"
    file.write_text("key\na\nb\nc\nd\ne\n")
    result = await shardctl(f"shard import {file}")
    assert result.status == status
    assert expected in result.err
    assert (await shardctl("shard list -o name")).lines == ["a", "b"]


async def test_an_expired_pin_is_not_reported_as_imported(shardctl, tmp_path):
    file = tmp_path / "pins.csv"
    file.write_text("key,pinned_to,pinned_until\na,e1,2020-01-01T00:00Z\n")
    result = await shardctl(f"shard import {file}")
    assert "0 pinned" in result.err
    assert result.warnings == ["warning: skipping 1 expired pin"]


async def test_an_expired_park_is_reported_and_a_new_reason_is_applied(shardctl, tmp_path):
    file = tmp_path / "parks.csv"
    file.write_text("key,parked,park_reason\nb,true,repair\nc,true,repair\nd,true,repair\n")
    await shardctl(f"shard import {file}")
    file.write_text(
        "key,executor,parked,park_reason,parked_until\n"
        "a,e1,true,,2020-01-01T00:00Z\nb,,true,unpaid,\nc,,true,repair,\nd,,true,,\n"
    )
    result = await shardctl(f"shard import {file}")
    assert "1 new, 1 with a preferred owner, 0 pinned, 3 parked" in result.err
    assert result.warnings == ["warning: skipping 1 expired park"]
    assert "unpaid" in (await shardctl("shard show b")).out


@pytest.mark.parametrize("encode", [bytes, gzip.compress], ids=["plain", "gzip"])
async def test_an_export_replaces_an_export_but_not_a_backup(shardctl, tmp_path, encode):
    file = tmp_path / "file"
    await shardctl(f"backup save {file}")
    saved = encode(file.read_bytes())
    file.write_bytes(saved)
    result = await shardctl(f"shard export {file}")
    assert result.status == cli_errors.REFUSED
    assert "is a backup" in result.err
    assert file.read_bytes() == saved
    # An earlier export may be overwritten.
    file.write_bytes(encode(b"key\nold\n"))
    assert (await shardctl(f"shard export {file}")).status == 0


@pytest.mark.long
@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGTERM])
async def test_an_interrupted_import_says_how_many_rows_were_applied(
    cluster, operator, namespace, tmp_path, signal_number
):
    file = tmp_path / "shards.csv"
    file.write_text("key\n" + "\n".join(map(str, range(30_000))))
    shards = cluster.nodes["n1"].store.state.namespaces[namespace].shards
    async with shardctl_process(
        cluster.endpoints[0], f"-n {namespace} shard import {file}"
    ) as process:
        # Interrupt the command as soon as the node has applied its first batch.
        while not shards:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        process.send_signal(signal_number)
        _, err = await process.communicate()
    assert process.returncode == cli_errors.INTERRUPTED
    # The rows that exist are those reported as applied, plus at most those reported as possible.
    report = re.search(rb"applied (\d+) of 30000 rows(?:.*possibly (\d+))?", err)
    applied, possibly_more = map(int, report.groups(default=0))
    assert applied <= (await operator.namespace(namespace)).shards <= applied + possibly_more
