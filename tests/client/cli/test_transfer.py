"""`shardctl backup`, `shard import` and `shard export` against real nodes."""

import pytest

from tests.client.fleet import CallbackLog
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

SHARDS = "key,executor,load,pinned\n2,e1,0.1,true\n10,e2,1234.567,false\n'=1+1,,,false\n"


@pytest.fixture
def source(tmp_path):
    path = tmp_path / "shards.csv"
    path.write_text(SHARDS)
    return str(path)


@pytest.mark.parametrize("name", ["out.csv", "out.jsonl", "out.json", "out.csv.gz"])
async def test_export_reads_back_exactly(shardctl, operator, namespace, source, *, tmp_path, name):
    await shardctl("shard", "import", source)
    assert (await shardctl("shard", "export", str(tmp_path / name))).status == 0
    await operator.delete_namespace(namespace)
    await operator.create_namespace(namespace)
    assert (await shardctl("shard", "import", str(tmp_path / name))).status == 0
    assert (await shardctl("shard", "export")).out == SHARDS


async def test_dry_run_reports_and_changes_nothing(shardctl, cluster, operator, namespace, source):
    await operator.declare_shards(namespace, ["10"])
    async with CallbackLog().executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        assert (await shardctl("shard", "import", source, "--dry-run")).err.splitlines() == [
            "would import 3 shards: 2 new, 1 with a preferred owner, 1 pinned, 0 parked",
            "warning: 1 already run elsewhere and stay there",
            "not joined yet: e2; unassigned shards wait up to 600 s for them",
        ]
        assert (await operator.namespace(namespace)).shards == 1


async def test_deleted_namespace_is_restored(shardctl, operator, namespace, source, tmp_path):
    file = str(tmp_path / "cluster.backup")
    await shardctl("shard", "import", source)
    assert (await shardctl("backup", "save", file)).status == 0
    assert namespace in (await shardctl("backup", "verify", file, "-o", "json")).json["namespaces"]
    await operator.delete_namespace(namespace)
    assert "use --only" in (await shardctl("backup", "restore", file)).err
    assert "3 shards" in (await shardctl("backup", "restore", file, "--only", namespace)).err
    assert (await shardctl("shard", "export")).out == SHARDS
    assert "ended the restore" in (await shardctl("backup", "abandon", "--yes")).err


async def test_file_errors_are_one_line(shardctl, source, tmp_path):
    missing = str(tmp_path / "no" / "file")
    for verb, file, message in (
        ("save", missing, "cannot write"),
        ("save", source, "exists and is not a backup"),
        ("verify", missing, "cannot read"),
        ("verify", source, "is not a backup"),
    ):
        result = await shardctl("backup", verb, file)
        assert (result.status, result.err.count("\n")) == (1, 1)
        assert message in result.err
