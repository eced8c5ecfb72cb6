"""`shardctl ... --wait` reports each shard whose `on_stop` failed during the wait.

Such a shard may not have saved its state, so the command exits with STOP_FAILED.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.
"""

import asyncio

import pytest

from shard_coordinator import Operator
from shard_coordinator.cli import errors as cli_errors
from tests.client.cli.running import shardctl_at
from tests.client.cluster import NAMESPACE, InProcessCluster
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

FAILURE = "may have lost state on e1: its stop raised: OSError: a b \N{REPLACEMENT CHARACTER}c"


async def failing_stop(_shard):
    raise OSError("a\r\nb \x1bc")  # a line break, and a character that must not reach the terminal


WAITING_COMMANDS = [
    "shard move a --to e2",
    "shard pin a --to e2",
    "shard park a --reason r",
    "shard delete a --yes",
    "executor drain e1 --reason r",
    "executor drain --host h1 --reason r",
    "balance now",  # moves shards to the empty e2
]


@pytest.mark.heavy
@pytest.mark.parametrize("command", WAITING_COMMANDS)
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


async def test_failed_stops_beyond_one_page_of_events_are_all_reported(
    shardctl, new_executor, operator, namespace, monkeypatch
):
    monkeypatch.setattr("shard_coordinator.cli.failed_stops._PAGE_SIZE", 2)
    async with new_executor("e1", on_stop=failing_stop) as first:
        await operator.declare_shards(namespace, list("abcde"))
        await until(lambda: len(first.running()) == 5)
        async with new_executor("e2"):
            result = await shardctl("executor drain e1 --reason r --wait")
    assert result.err.count(FAILURE) == 5


@pytest.mark.long
@pytest.mark.parametrize("lease_ttl_s", [3.0])
async def test_a_stop_that_never_ends_is_reported(shardctl, new_executor, operator, namespace):
    """After `handoff.release_timeout_s`, the lease on this one shard is no longer renewed."""

    async def hang(_shard):
        await asyncio.Event().wait()

    async with new_executor("e1", on_stop=hang, leave_timeout_s=0.05) as first:
        await operator.declare_shards(namespace, ["a"])
        await until(first.running)
        result = await shardctl("shard park a --reason r --wait")
    assert result.status == cli_errors.STOP_FAILED
    assert "a may have lost state on e1: its lease ended before its stop did" in result.err


@pytest.mark.long
@pytest.mark.parametrize("command", WAITING_COMMANDS)
@pytest.mark.parametrize("lease_ttl_s", [3.0])
async def test_a_command_that_ends_by_an_expiry_says_so(
    shardctl, new_executor, operator, namespace, command
):
    """e1 stops communicating when its first stop begins, so it reports nothing itself."""
    await operator.change_policy(namespace, {"handoff": {"release_timeout_s": 60}})
    is_over = asyncio.Event()

    async def go_silent(_shard):
        first._components.heartbeats._send = is_over.wait
        await is_over.wait()

    async with new_executor("e1", host="h1", on_stop=go_silent) as first:
        await operator.declare_shards(namespace, list("abcdef"))
        await until(lambda: len(first.running()) == 6)
        async with new_executor("e2"), new_executor("e3"):
            if command == "balance now":
                await operator.change_policy(namespace, {"balancer": {"mode": "on"}})
            result = await shardctl(f"{command} --wait")
            vars(first._components.heartbeats).pop("_send", None)
            is_over.set()
    assert result.status == cli_errors.STOP_FAILED, result.err
    assert "may have lost state on e1: its lease expired" in result.err


async def drain_with_a_follower_down(callback_log):
    """Found a cluster of three nodes, stop a follower, and drain an executor whose saves raise."""
    nodes = InProcessCluster(node_count=3)
    await nodes.start()
    try:
        follower = next(name for name, node in nodes.nodes.items() if not node.leader.is_leading)
        await nodes.stop(follower)
        urls = nodes.endpoints
        async with (
            Operator(urls) as operator,
            callback_log.new_executor(urls, NAMESPACE, "e1", on_stop=failing_stop) as first,
        ):
            await operator.declare_shards(NAMESPACE, ["a"])
            await until(first.running)
            async with callback_log.new_executor(urls, NAMESPACE, "e2", leave_timeout_s=0.05):
                line = f"-n {NAMESPACE} executor drain e1 --reason r --wait"
                return await shardctl_at(",".join(urls), line)
    finally:
        await nodes.stop()


@pytest.mark.long
async def test_a_new_cluster_reports_failed_stops_while_a_node_is_down(callback_log):
    result = await drain_with_a_follower_down(callback_log)
    assert result.status == cli_errors.STOP_FAILED, result.err
    assert FAILURE in result.err
    assert "not reported" not in result.err
