"""How `shardctl` and the metrics explain what the balancer is doing, or why it is not.

The tests cover `balance now` (an urgent rebalance), load that is too light to balance, an executor
that is backed off after failed starts, and executors without a declared capacity. The `shardctl`
fixture runs the command against a real node, in a namespace of the test's own.

A result has the exit code (`status`), stdout (`out`, also as `lines` and `json`) and stderr
(`err`). `callback_log.new_executor` is a real executor. In the balance view, `urgent` describes a
requested rebalance until it ends, and `hottest` is the highest utilisation.
"""

import aiohttp
import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def metrics(cluster):
    async with aiohttp.request("GET", f"{cluster.endpoints[0]}/metrics") as response:
        return await response.text()


async def test_balance_now_needs_the_balancer_on_and_supports_dry_run_and_wait(
    shardctl, cluster, operator, namespace, callback_log
):
    result = await shardctl("balance", "now")
    assert result.status == cli_errors.CONFLICT
    assert "balancer.mode=on" in result.err
    await operator.change_policy(namespace, {"balancer": {"mode": "on"}, "lease_ttl_s": 10})
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1"):
        assert "would rebalance" in (await shardctl("balance", "now", "--dry-run")).err
        assert (await operator.balance(namespace)).urgent is None
        outcome = await shardctl("balance", "now", "--wait", "-o", "json")
        # The rebalance has ended. With no loads reported, it went by shard count, so the metric
        # from load-based plans is absent.
        assert (outcome.status, outcome.json["urgent"], outcome.json["by"]) == (0, None, "count")
        assert f'fleet_load_floor{{namespace="{namespace}"' not in await metrics(cluster)


@pytest.mark.long
async def test_load_that_is_left_uneven_is_explained_without_a_warning(
    shardctl, cluster, operator, namespace, callback_log
):
    def executor(name):
        # Four shards use 4 % of one executor, too little to be worth moving to a second one.
        loads = dict.fromkeys("abcd", 0.01)
        return callback_log.new_executor(
            cluster.endpoints, namespace, name, capacity=1.0, loads=lambda: loads
        )

    async def is_explained():
        return "Load is left uneven" in (await shardctl("balance", "status")).out

    async def is_measured():
        return (await operator.balance(namespace)).hottest == pytest.approx(0.04)

    async with executor("e1"):
        await operator.declare_shards(namespace, list("abcd"))
        await until(is_measured, 40)
        async with executor("e2"):
            await operator.change_policy(namespace, {"balancer": {"mode": "on", "interval_s": 0.1}})
            await until(is_explained, 40)
            assert "uneven" not in (await shardctl("cluster", "check")).out
            # The gap between the spread and its lower bound is exported as 0 for such light load.
            assert f'fleet_spread_gap_ratio{{namespace="{namespace}"}} 0\n' in (
                await metrics(cluster)
            ).replace(" 0.0\n", " 0\n")


async def test_a_backed_off_executor_is_shown_in_the_list_check_status_and_metrics(
    shardctl, cluster, operator, namespace, callback_log
):
    async def fail(_):
        raise RuntimeError("no database")

    async def is_marked():
        return "active,backed_off" in (await shardctl("executor", "list")).out

    async with (
        callback_log.new_executor(cluster.endpoints, namespace, "e1", leave_timeout_s=0.05),
        callback_log.new_executor(cluster.endpoints, namespace, "e2", on_start=fail),
    ):
        await operator.declare_shards(namespace, list("abcdefgh"))
        await until(is_marked)
        check = await shardctl("cluster", "check")
        assert check.status == 1  # WARNING
        assert "failed starts: e2" in check.out
        assert "failed starts: e2" in (await shardctl("balance", "status")).out
        text = await metrics(cluster)
        # The metric is 1 for the kind of hold that applies, and 0 for another kind.
        assert f'hold{{kind="backed_off",namespace="{namespace}"}} 1.0' in text
        assert f'hold{{kind="skipped",namespace="{namespace}"}} 0.0' in text


@pytest.mark.parametrize("options", [{}, {"capacity": 2.0}], ids=["no capacity", "capacity"])
async def test_load_is_printed_as_a_percentage_only_if_a_capacity_is_declared(
    shardctl, cluster, operator, namespace, callback_log, *, options
):
    async def start(shard):
        shard.set_load(18.0)

    async def is_measured():
        return all(executor.load for executor in await operator.executors(namespace))

    common = {"on_start": start, "leave_timeout_s": 0.05, **options}
    async with (
        callback_log.new_executor(cluster.endpoints, namespace, "e1", **common),
        callback_log.new_executor(cluster.endpoints, namespace, "e2", **common),
    ):
        await operator.declare_shards(namespace, ["a", "b"])
        await until(is_measured)
        for line in (
            "executor list",
            "balance status",
            "executor drain e1 --reason test --force --dry-run",
            "shard pin a --executor e2 --reason test --dry-run",
        ):
            result = await shardctl(*line.split())
            assert result.status == 0
            # A load of 18 on a capacity of 2 is 900%, and both shards together are 1800%.
            assert ("00%" in result.out + result.err) == bool(options), line
        assert (await operator.capacity(namespace)).has_capacity == bool(options)
