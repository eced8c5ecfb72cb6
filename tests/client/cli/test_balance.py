"""The output of `shardctl balance`, which shows, pauses and simulates the balancer.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there. The namespace's balancer is off.
"""

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


def first_column(result):
    return {row[0] for row in result.rows if row}


async def test_balancing_is_shown_paused_and_resumed(shardctl, new_executor):
    async with new_executor("e1"):
        status = await shardctl("balance status")
        assert {"spread", "best_possible", "hottest", "EXECUTOR", "e1"} <= first_column(status)
        paused = await shardctl("balance pause --reason deploy --for 60 -o json")
        assert paused.json["paused"] is True
        assert (await shardctl("balance status -o json")).json["paused_reason"] == "deploy"
        assert (await shardctl("balance resume -o json")).json["paused"] is False


@pytest.mark.parametrize("lease_ttl_s", [4.0])
async def test_the_status_fits_a_terminal_and_lists_the_last_moves(
    shardctl, new_executor, operator, namespace, monkeypatch
):
    async def has_moves():
        return (await shardctl("balance status -o wide")).out.count("tenant-") == 15

    monkeypatch.setenv("COLUMNS", "80")
    await operator.declare_shards(namespace, [f"tenant-{number}" for number in range(30)])
    async with new_executor("e1") as executor:
        await until(lambda: len(executor.running()) == 30)
        settings = (
            "mode=dry_run",
            "interval_s=0.1",
            "move_budget_ratio=1",
            "budget_window_s=0.1",
            "max_in_flight_per_executor=20",
        )
        options = " ".join(f"--set balancer.{setting}" for setting in settings)
        await shardctl(f"namespace update {namespace} {options}")
        async with new_executor("e2"):
            await until(has_moves)
            status, wide = (
                await shardctl("balance status"),
                await shardctl("balance status -o wide"),
            )
    assert "lists more moves" in status.out
    # Only a command may exceed the width, because it must stay whole to be copied.
    assert max(len(line) for line in status.lines if "`shardctl" not in line) <= 80
    assert f"`shardctl namespace update {namespace} --set balancer.mode=on`" in status.out
    assert (status.out.count("tenant-"), wide.out.count("tenant-")) == (10, 15)


async def test_plan_what_if_and_capacity_print_their_simulations(
    shardctl, new_executor, operator, namespace
):
    await operator.declare_shards(namespace, ["a", "b"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        # `plan` previews the balancer's moves. `tight` makes it correct even a tiny imbalance.
        plan = await shardctl("balance plan --level tight")
        assert {"stopped_why", "best_possible", "before.hottest"} <= first_column(plan)

        # `what-if` simulates another number of executors, or another policy.
        two_executors = await shardctl("balance what-if --executors 2 -o json")
        assert two_executors.json["executors"] == 2
        other_policy = await shardctl("balance what-if --set balancer.stop_gap=0.05")
        assert ["plan.stop_gap", "0.05"] in other_policy.rows

        # `capacity` has one row for each number of executors. BEST, PLANNED and HASH are the
        # highest utilisation at best, after balancing and with placement by hash.
        table = await shardctl("balance capacity --executors 1-3")
        assert [
            "EXECUTORS",
            "MEAN",
            "BEST",
            "PLANNED",
            "HASH",
            "MOVES",
            "WAITING",
            "ENOUGH",
        ] in table.rows
        assert [row[0] for row in table.rows[-3:]] == ["1", "2", "3"]


async def test_a_balancer_that_is_off_has_no_decisions_to_show(shardctl):
    """`balance history` lists the balancer's past decisions, and `balance decision` shows one."""
    assert (await shardctl("balance history -o json")).json["decisions"] == []
    missing = await shardctl("balance decision 7")
    assert missing.status == cli_errors.NOT_FOUND
    assert "balance history" in missing.err
