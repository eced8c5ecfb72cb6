"""`shardctl ... --wait` reports each shard whose `on_stop` failed during the wait.

Such a shard may not have saved its state, so the command exits with STOP_FAILED.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.
"""

import asyncio

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

FAILURE = "may have lost state on e1: its stop raised: OSError: disk \N{REPLACEMENT CHARACTER}full"


async def failing_stop(_shard):
    raise OSError("disk \x1bfull")  # the control character must not reach the terminal


@pytest.mark.parametrize(
    "command",
    [
        "shard move a --to e2",
        "shard pin a --to e2",
        "shard park a --reason r",
        "shard delete a --yes",
        "executor drain e1 --reason r",
        "executor drain --host h1 --reason r",
        "balance now",  # moves shards to the empty e2
    ],
)
async def test_a_failed_save_is_printed_and_changes_the_exit_code(
    shardctl, new_executor, operator, namespace, command
):
    async with new_executor("e1", host="h1", on_stop=failing_stop) as first:
        await operator.declare_shards(namespace, list("abcdef"))
        await until(lambda: len(first.running()) == 6)
        async with new_executor("e2"):
            if command == "balance now":
                await operator.change_policy(namespace, {"balancer": {"mode": "on"}})
            result = await shardctl(f"{command} --wait")
    assert result.status == cli_errors.STOP_FAILED, result.err
    assert FAILURE in result.err


async def test_a_failed_stop_counts_for_its_own_drain_but_not_for_a_later_command(
    shardctl, new_executor, operator, namespace
):
    async with new_executor("e1", on_stop=failing_stop) as first:
        await operator.declare_shards(namespace, ["a"])
        await until(first.running)
        async with new_executor("e2") as second:
            drain = await operator.drain_executor(namespace, "e1", reason="test")
            await until(second.running)
            assert (await shardctl(f"drain wait {drain.id}")).status == cli_errors.STOP_FAILED
            assert (await shardctl("shard park a --reason r --wait")).status == 0


@pytest.mark.long
async def test_a_stop_that_never_ends_is_reported(shardctl, new_executor, operator, namespace):
    """After `handoff.release_timeout_s`, the lease on this one shard is no longer renewed."""

    async def hang(_shard):
        await asyncio.Event().wait()

    async with new_executor("e1", on_stop=hang) as first:
        await operator.declare_shards(namespace, ["a"])
        await until(first.running)
        result = await shardctl("shard park a --reason r --wait")
    assert result.status == cli_errors.STOP_FAILED
    assert "a may have lost state on e1: its lease ended before its stop did" in result.err
