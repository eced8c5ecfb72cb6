"""`shardctl ... --wait` reports each shard whose `on_stop` failed during the wait.

Such a shard may not have saved its state, so the command exits with STOP_FAILED. The `shardctl`
fixture runs the command against a real node, in a namespace of the test's own.

`callback_log.new_executor(..., "e1")` is a real executor on the host "host-e1", and its `running()`
has the shards that it has started. A result has the exit code (`status`), stdout (`out`, also as
`lines` and `json`) and stderr (`err`). `balance now` asks the balancer for an immediate rebalance.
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
        "executor drain --host host-e1 --reason r",
        "balance now",
    ],
)
async def test_a_failed_save_is_printed_and_changes_the_exit_code(
    shardctl, cluster, namespace, *, operator, callback_log, command
):
    async with callback_log.new_executor(
        cluster.endpoints, namespace, "e1", on_stop=failing_stop
    ) as first:
        await operator.declare_shards(namespace, list("abcdef"))
        await until(lambda: len(first.running()) == 6)
        async with callback_log.new_executor(cluster.endpoints, namespace, "e2"):
            if command == "balance now":
                await operator.change_policy(namespace, {"balancer": {"mode": "on"}})
            result = await shardctl(*command.split(), "--wait")
    assert (result.status, FAILURE in result.err) == (cli_errors.STOP_FAILED, True), result.err


async def test_a_failed_stop_counts_for_its_own_drain_but_not_for_a_later_command(
    shardctl, cluster, namespace, operator, callback_log
):
    async with callback_log.new_executor(
        cluster.endpoints, namespace, "e1", on_stop=failing_stop
    ) as first:
        await operator.declare_shards(namespace, ["a"])
        await until(first.running)
        async with callback_log.new_executor(cluster.endpoints, namespace, "e2") as second:
            drain = await operator.drain_executor(namespace, "e1", reason="test")
            await until(second.running)
            assert (await shardctl("drain", "wait", drain.id)).status == cli_errors.STOP_FAILED
            assert (await shardctl("shard", "park", "a", "--reason", "r", "--wait")).status == 0


@pytest.mark.long
async def test_a_stop_that_never_ends_is_reported(
    shardctl, cluster, namespace, operator, callback_log
):
    async def hang(_shard):
        await asyncio.Event().wait()

    async with callback_log.new_executor(cluster.endpoints, namespace, "e1", on_stop=hang) as first:
        await operator.declare_shards(namespace, ["a"])
        await until(first.running)
        result = await shardctl("shard", "park", "a", "--reason", "r", "--wait")
    assert result.status == cli_errors.STOP_FAILED
    assert "a may have lost state on e1: its lease ended before its stop did" in result.err
