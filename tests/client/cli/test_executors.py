"""The output and exit codes of `shardctl executor`, apart from drains.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.

`scripted_server` stands in for a node, and returns the given responses in order.
"""

import asyncio
import json
import time

import pytest

from shard_coordinator import errors
from shard_coordinator.wire.traffic import Traffic
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_executors_are_listed_and_shown(shardctl, new_executor):
    async with new_executor("e1", host="h1", address="e1:80", version="7") as executor:
        rows = (await shardctl("executor list")).rows
        assert rows[0][:5] == ["EXECUTOR", "STATUS", "HOST", "ADDRESS", "SHARDS"]
        assert rows[1][:5] == ["e1", "active", "h1", "e1:80", "0"]
        assert (await shardctl("executor list --no-header")).lines[0].startswith("e1")
        wide = await shardctl("executor list -o wide")
        assert executor.incarnation in wide.out
        as_lines = await shardctl("executor list -o jsonl")
        assert [json.loads(line)["version"] for line in as_lines.lines] == ["7"]
        assert (await shardctl("executor list --host other")).out == ""
        for arguments in ("e1", "--executor e1"):
            result = await shardctl(f"executor show {arguments} -o json")
            assert result.json["executor"] == "e1"


async def test_executor_list_reports_restarting_executors(
    shardctl, new_executor, operator, namespace
):
    await operator.declare_shards(namespace, ["a", "b"])
    async with new_executor("e1", leave_timeout_s=10) as executor:
        await until(lambda: len(executor.running()) == 2)
        await executor.leave(back_within_s=20.0)
        listed = await shardctl("executor list")
        assert listed.status == 0
        assert listed.out == ""
        assert listed.err == "no executors\ne1 is restarting: it has 2 shards reserved for 20 s\n"
        assert "reserved" in (await shardctl("shard show a")).out


async def test_executors_and_hosts_are_cordoned_and_uncordoned(shardctl, new_executor):
    async with new_executor("e1", host="h1") as executor:
        assert (await shardctl("executor cordon e1 -o json")).json["status"] == "cordoned"
        await until(lambda: executor.status == "cordoned")
        assert (await shardctl("executor uncordon e1 -o json")).json["status"] == "active"
        await until(lambda: executor.status == "active")
        assert (await shardctl("executor cordon --hostname h1 -o name")).lines == ["h1"]
        await until(lambda: executor.status == "cordoned")
        assert (await shardctl("executor uncordon --hostname h1")).status == 0
        await until(lambda: executor.status == "active")


async def test_a_forced_eviction_warns_and_ends_the_executor(shardctl, new_executor):
    executor, has_joined = new_executor("e1"), asyncio.Event()

    async def run_executor():
        async with executor:
            has_joined.set()
            await asyncio.sleep(20)  # the eviction interrupts this

    running = asyncio.create_task(run_executor())
    await has_joined.wait()
    evicted = await shardctl("executor evict e1 --reason sick --force --yes")
    assert evicted.status == 0
    assert "warning: its shards are reassigned" in evicted.err
    with pytest.raises(errors.IncarnationClosed):
        await running


async def test_an_empty_host_option_is_ignored(shardctl):
    # There is no executor e1. If "e1" were taken for a host, the cordon would succeed.
    result = await shardctl("executor cordon e1 --host ''")
    assert "executor_not_found" in result.err


@pytest.mark.long
@pytest.mark.parametrize("lease_ttl_s", [30.0])
async def test_web_workers_and_their_faults_are_shown(shardctl, new_executor):
    began_at = time.monotonic()

    def blocked():
        ages = {"w2": time.monotonic() - began_at}
        return Traffic(errors={"timeout": 3}, keys=12, unsaved_s=75.0, unreachable=ages)

    async def rows_once_cut_off():
        rows = (await shardctl("executor list")).rows
        return rows if rows[-1][1] == "cordoned,cut_off" else None

    async with new_executor("plain"):
        assert "KEYS" not in (await shardctl("executor list -o wide")).out
        async with (
            new_executor("w1", host="h1", traffic=blocked),
            new_executor("w2", host="h2", address="wss://10.0.0.2:7100#key", traffic=Traffic),
        ):
            titles, plain, w1, _ = await until(rows_once_cut_off, 60)
            assert titles[-5:] == ["LOCAL/S", "FORWARDED/S", "ERRORS/S", "KEYS", "UNSAVED"]
            assert plain[-5:] == ["-"] * 5
            assert w1[-5:] == ["0.0", "0.0", "0.0", "12", "75.0s"]
            assert "timeout=3" in (await shardctl("executor list -o wide")).out
            for host in ("h1", "h2"):
                result = await shardctl(f"executor list --host {host}")
                assert "workers on h1 cannot reach h2" in result.err
            assert ["traffic.unreachable_from", "h1"] in (await shardctl("executor show w2")).rows
            assert "cordon" not in (await shardctl("events list --orders")).out
            check = await shardctl("cluster check")
            assert check.status == 1
            assert "Workers on h1 cannot reach h2 at 10.0.0.2:7100." in check.out
            assert "unsaved for up to 75 s on w1" in check.out


async def test_memory_is_shown_last_once_an_executor_has_a_ceiling(shardctl, new_executor):
    async with new_executor("a"):
        assert "CEILING" not in (await shardctl("executor list")).out
        async with (
            new_executor("b", max_memory=2000),
            new_executor("c", max_memory=400 * 2**20),
            new_executor("d", max_memory=24 * 2**30),
        ):
            last = [row[-1] for row in (await shardctl("executor list")).rows]
    assert last == ["MEMORY/CEILING", "-", "0/2000", "0/400Mi", "0/24.0Gi"]


async def test_an_unhealthy_executor_is_shown_with_its_error(shardctl, new_executor):
    def check():
        raise OSError("read-only")

    async def rows_with_error():
        rows = (await shardctl("executor list")).rows
        return rows if rows[0][-1] == "HEALTH-ERROR" else None

    async with new_executor("a", health=lambda: True), new_executor("b", health=check):
        _, healthy, unhealthy = await until(rows_with_error, 60)
    assert healthy[-1] == "-"
    assert unhealthy[1].endswith(",unhealthy")
    assert unhealthy[-2:] == ["OSError:", "read-only"]


@pytest.mark.parametrize(
    ("command", "fields"),
    [
        ("executor show e1", "shards starting failing"),
        ("shard show k", "key state health failures"),
        ("balance status", "mode by urgent"),
    ],
)
async def test_related_fields_are_shown_together(shardctl, new_executor, command, fields):
    async with new_executor("e1"):
        await shardctl("shard declare k")
        rows = (await shardctl(command)).rows
    assert fields in " ".join(row[0] for row in rows if row)
