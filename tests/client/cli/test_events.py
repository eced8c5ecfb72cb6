"""`shardctl events list` shows a namespace's history. `--orders` selects only operator actions.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.
"""

import json

import pytest

from shard_coordinator.cli import errors as cli_errors

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_events_are_listed_and_filtered(shardctl, operator, namespace):
    await operator.declare_shards(namespace, ["bad"])
    await shardctl("shard drain bad --reason poison")  # parks the shard
    await shardctl("balance pause --reason exam")
    listed = await shardctl("events list")
    assert listed.rows[0][:3] == ["AT", "KIND", "SHARD"]
    assert [kind for _time, kind, *_ in listed.rows[1:]] == ["shard_parked", "balancer_paused"]
    assert "poison" in listed.lines[1]
    assert "127.0.0.1" in listed.lines[1]  # the author
    # Filter by kind and shard, by number, and by executor.
    only = await shardctl("events list --kind shard_parked --shard bad -o jsonl")
    assert [json.loads(line)["reason"] for line in only.lines] == ["poison"]
    newest = await shardctl("events list --limit 1 --no-header")
    assert [kind for _time, kind, *_ in newest.rows] == ["balancer_paused"]
    assert (await shardctl("events list --executor e9")).out == ""


async def test_an_unknown_kind_is_refused_with_the_valid_kinds(shardctl):
    result = await shardctl("events list --kind odd")
    assert result.status == cli_errors.REFUSED
    assert "executor_lost" in result.err


async def test_the_row_of_a_host_drain_names_the_host(shardctl):
    await shardctl("executor drain --hostname h7 --reason kernel")
    assert "h7" in (await shardctl("events list --kind drain_started")).rows[-1]


async def test_events_are_filtered_by_host_and_time(shardctl, new_executor):
    async with new_executor("e1", host="h1"):
        await shardctl("executor cordon e1 --reason sick")
        # A duration means that long ago, so the cordon is after `1h`.
        for option in ("--host h1", "--hostname h1", "--since 1h"):
            listed = await shardctl(f"events list --orders {option} --no-header")
            assert [kind for _time, kind, *_ in listed.rows] == ["cordon_started"], option
        assert (await shardctl("events list --orders --until 1h")).out == ""
