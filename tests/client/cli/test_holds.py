"""How `shardctl` and the metrics explain what the balancer is doing, or why it is not.

The tests cover `balance now` (an urgent rebalance), load that is too light to balance, an executor
that is backed off after failed starts, and executors without a declared capacity. In the balance
view, `urgent` describes a requested rebalance until it ends, and `hottest` is the highest
utilisation.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.
"""

from math import inf
from unittest.mock import patch

import aiohttp
import pytest

from coordinator.runtime.clock import SystemClock
from shard_coordinator.cli import errors as cli_errors
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def read_metrics(cluster):
    async with aiohttp.request("GET", f"{cluster.endpoints[0]}/metrics") as response:
        return await response.text()


async def test_balance_now_needs_the_balancer_on_and_supports_dry_run_and_wait(
    shardctl, new_executor, cluster, operator, namespace
):
    result = await shardctl("balance now")
    assert result.status == cli_errors.CONFLICT
    assert "balancer.mode=on" in result.err
    await operator.change_policy(namespace, {"balancer": {"mode": "on"}})
    async with new_executor("e1"):
        assert "would rebalance" in (await shardctl("balance now --dry-run")).err
        assert (await operator.balance(namespace)).urgent is None
        result = await shardctl("balance now --wait -o json")
        # The rebalance has ended. With no loads reported, it went by shard count, so
        # `fleet_load_floor`, a metric that only load-based plans set, is absent.
        assert result.status == 0
        assert result.json["urgent"] is None
        assert result.json["by"] == "count"
        assert f'fleet_load_floor{{namespace="{namespace}"' not in await read_metrics(cluster)


async def test_the_status_names_the_executors_that_a_rebalance_is_for(
    shardctl, new_executor, cluster, operator, namespace
):
    async with new_executor("e1"), new_executor("e2"):
        _, soft = cluster.nodes["n1"].leader.view(namespace)
        soft.balancer.request_rebalance(SystemClock().monotonic())  # it lasts: the balancer is off
        assert (await operator.balance(namespace)).urgent_for == ["e1", "e2"]
        assert "e1, e2" in (await shardctl("balance status")).out
        with patch("shard_coordinator.cli.commands.balance._NAMES_SHOWN", 1):
            assert "e1 and 1 more" in (await shardctl("balance status")).out
            assert "e1, e2" in (await shardctl("balance status -o wide")).out


@pytest.mark.heavy
async def test_the_status_after_bursts_names_the_gap_and_nothing_skipped(
    shardctl, new_executor, cluster, operator, namespace
):
    async def is_explained():
        _, soft = cluster.nodes["n1"].leader.view(namespace)
        soft.balancer.tuning_from, soft.balancer.is_resampling = inf, True
        soft.balancer.churn.add("default", 1.0, SystemClock().monotonic())
        text = " ".join((await shardctl("balance status")).out.split())
        return "a move to 60%" in text and "usual after a relief" in text and "skipped" not in text

    await operator.change_policy(namespace, {"balancer": {"mode": "on", "interval_s": 0.1}})
    with patch("coordinator.core.balancing.trackers.urgency.CHANGE_WINDOW_S", 0.0):
        async with new_executor("e1", capacity=100.0, loads=lambda: {"a": 1.0}):
            await operator.declare_shards(namespace, ["a"])
            await until(is_explained, within_s=40)


@pytest.mark.long
@pytest.mark.parametrize("lease_ttl_s", [5.0])  # the leader first collects loads for one lease
async def test_load_that_is_left_uneven_is_explained_without_a_warning(
    shardctl, new_executor, cluster, operator, namespace
):
    def lightly_loaded_executor(name):
        # Four shards use 4 % of one executor, too little to be worth moving to a second one.
        loads = dict.fromkeys("abcd", 0.01)
        return new_executor(name, capacity=1.0, loads=lambda: loads)

    async def is_explained():
        return "Load is left uneven" in (await shardctl("balance status")).out

    async def is_measured():
        return (await operator.balance(namespace)).hottest == pytest.approx(0.04)

    async with lightly_loaded_executor("e1"):
        await operator.declare_shards(namespace, list("abcd"))
        await until(is_measured, within_s=40)
        async with lightly_loaded_executor("e2"):
            await operator.change_policy(namespace, {"balancer": {"mode": "on", "interval_s": 0.1}})
            await until(is_explained, within_s=40)
            assert "uneven" not in (await shardctl("cluster check")).out
            # The gap between the spread and its lower bound is exported as 0 for such light load.
            gap = f'fleet_spread_gap_ratio{{namespace="{namespace}"}} 0.0\n'
            assert gap in await read_metrics(cluster)


@pytest.mark.heavy
async def test_a_backed_off_executor_is_shown_in_the_list_check_status_and_metrics(
    shardctl, new_executor, cluster, operator, namespace
):
    async def fail(_):
        raise RuntimeError("no database")

    async def is_marked():
        return "active,backed_off" in (await shardctl("executor list")).out

    async with (
        new_executor("e1"),
        new_executor("e2", on_start=fail),
    ):
        await operator.declare_shards(namespace, list("abcdefgh"))
        await until(is_marked)
        check = await shardctl("cluster check")
        assert check.status == 1  # WARNING
        assert "failed tasks or starts: e2" in check.out
        status = await shardctl("balance status")  # wrapped to the terminal's width
        assert "failed tasks or starts: e2" in " ".join(status.out.split())
        text = await read_metrics(cluster)
        # The metric is 1 for the kind of hold that applies, and 0 for another kind.
        assert f'hold{{kind="backed_off",namespace="{namespace}"}} 1.0' in text
        assert f'hold{{kind="skipped",namespace="{namespace}"}} 0.0' in text


@pytest.mark.parametrize("has_capacity", [False, True])
async def test_load_is_printed_as_a_percentage_only_if_a_capacity_is_declared(
    shardctl, new_executor, operator, namespace, has_capacity
):
    async def start(shard):
        shard.set_load(18.0)

    async def is_measured():
        return all(executor.load for executor in await operator.executors(namespace))

    options = {"capacity": 2.0} if has_capacity else {}
    async with (
        new_executor("e1", on_start=start, **options),
        new_executor("e2", on_start=start, **options),
    ):
        await operator.declare_shards(namespace, ["a", "b"])
        await until(is_measured)
        for line in (
            "executor list",
            "balance status",
            "executor drain e1 --reason test --force --dry-run",
            "shard pin a --executor e2 --reason test --dry-run",
        ):
            result = await shardctl(line)
            assert result.status == 0
            # A load of 18 on a capacity of 2 is 900%, and both shards together are 1800%.
            has_percentage = "00%" in result.out + result.err
            assert has_percentage == has_capacity, line
        assert (await operator.capacity(namespace)).has_capacity == has_capacity
