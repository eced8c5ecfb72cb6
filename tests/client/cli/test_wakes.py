"""What `shardctl` and `Operator` say about sleeping keys."""

import json

import pytest
import pytest_asyncio

from shard_coordinator import Operator, ShardRecord
from shard_coordinator.admin import shard_list

pytestmark = [pytest.mark.heavy, pytest.mark.asyncio(loop_scope="session")]

SOON, SOON_MS = "2033-05-18T03:33:20.000Z", 2 * 10**12
LAST_MS = 253_402_300_799_000
WAKES = {"z": SOON_MS - 1, "a/ü": SOON_MS, "b": SOON_MS, "x" * 256: LAST_MS}


@pytest_asyncio.fixture(loop_scope="session")
async def operator(cluster, namespace):
    async with Operator(cluster.endpoints) as operator:
        rows = [ShardRecord(key, asleep_until_ms=at_ms) for key, at_ms in WAKES.items()]
        await operator.import_shards(namespace, [ShardRecord("awake"), *rows])
        yield operator


async def test_pages_are_in_the_order_of_time_and_outlast_a_deletion(
    operator, namespace, shardctl, monkeypatch
):
    monkeypatch.setattr(shard_list, "PAGE_LIMIT", 1)
    assert [one.key async for one in operator.wakes(namespace)] == [*WAKES]
    assert [one.key async for one in operator.wakes(namespace, limit=2)] == ["z", "a/ü"]
    lines = (await shardctl("shard wakes --limit 3")).out.splitlines()
    assert [lines[0].split(), lines[-1].split()] == [["KEY", "ASLEEP-UNTIL"], ["b", SOON]]

    first = json.loads((await shardctl("shard wakes -o json")).out)
    assert (first["total"], len(first["wakes"])) == (4, 1)
    await operator.retire_shard(namespace, "a/ü")  # the first key of the next page
    rest = await shardctl(f"shard wakes -o name --page {first['next_page']}")
    assert rest.out.split() == [*WAKES][2:]
    assert "not a valid page token" in (await shardctl("shard wakes --page A")).err


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize(
    "line",
    [
        "job run sync b",
        "job run sync b --dry-run",
        "shard move b --to e1",
        "shard pin b --to e1",
        "shard unpin b",
        "shard undrain b",
    ],
)
async def test_a_command_that_needs_a_shard_says_until_when_the_key_sleeps(shardctl, line):
    result = await shardctl(line)
    assert result.status == 3
    assert f"'b' is asleep until {SOON}" in result.err
    assert "`shardctl shard wakes`" in result.err


@pytest.mark.usefixtures("operator")
async def test_show_has_the_time_of_a_sleeping_key(shardctl):
    result = await shardctl("shard show a/ü -o json")
    assert result.status == 0
    assert json.loads(result.out) == {"key": "a/ü", "state": "asleep", "asleep_until": SOON}
    assert SOON in (await shardctl("shard show b")).out
    missing = await shardctl("shard show c")
    assert (missing.status, "'c' does not exist" in missing.err) == (3, True)
