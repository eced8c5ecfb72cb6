"""`shardctl shard import`, `shard export` and `backup` preserve shards, owners, loads and pins.

The `shardctl` fixture runs the command against a real node, in a namespace of the test's own.

A result has the exit code (`status`), stdout (`out`, also as `lines` and `json`) and stderr
(`err`). In the imported file, `executor` is the *preferred owner*: an unassigned shard waits for
it, while a running shard stays where it is. With `pinned`, the shard is pinned there instead.
"""

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.client.callback_log import CallbackLog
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
    shardctl, operator, namespace, shards_csv, *, tmp_path, name
):
    await shardctl("shard", "import", shards_csv)
    assert (await shardctl("shard", "export", str(tmp_path / name))).status == 0
    await operator.delete_namespace(namespace)
    await operator.create_namespace(namespace)
    assert (await shardctl("shard", "import", str(tmp_path / name))).status == 0
    assert (await shardctl("shard", "export")).out == SHARDS


async def test_dry_run_reports_and_changes_nothing(
    shardctl, cluster, operator, namespace, shards_csv
):
    # Shard "10" will run on e1, although the file gives it to e2, which has not joined.
    await operator.declare_shards(namespace, ["10"])
    async with CallbackLog().new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        assert (await shardctl("shard", "import", shards_csv, "--dry-run")).err.splitlines() == [
            "would import 3 shards: 2 new, 1 with a preferred owner, 1 pinned, 0 parked",
            "warning: 1 already run elsewhere and stay there",
            "not joined yet: e2; unassigned shards wait up to 600 s for them",
        ]
        assert (await operator.namespace(namespace)).shards == 1


async def test_deleted_namespace_is_restored(shardctl, operator, namespace, shards_csv, tmp_path):
    file = str(tmp_path / "cluster.backup")
    await shardctl("shard", "import", shards_csv)
    assert (await shardctl("backup", "save", file)).status == 0
    assert namespace in (await shardctl("backup", "verify", file, "-o", "json")).json["namespaces"]
    await operator.delete_namespace(namespace)
    # The fixture passes `-n`, which does not limit a restore and is therefore refused.
    assert "use --only" in (await shardctl("backup", "restore", file)).err
    assert "3 shards" in (await shardctl("backup", "restore", file, "--only", namespace)).err
    assert (await shardctl("shard", "export")).out == SHARDS
    # `abandon` ends a restore that was interrupted. It also succeeds after a complete one.
    assert "ended the restore" in (await shardctl("backup", "abandon", "--yes")).err


async def test_file_errors_are_one_line(shardctl, shards_csv, tmp_path):
    missing = str(tmp_path / "no" / "file")
    for verb, file, message in (
        ("save", missing, "cannot write"),
        ("save", shards_csv, "exists and is not a backup"),
        ("verify", missing, "cannot read"),
        ("verify", shards_csv, "is not a backup"),
    ):
        result = await shardctl("backup", verb, file)
        assert (result.status, result.err.count("\n")) == (cli_errors.REFUSED, 1)
        assert message in result.err
