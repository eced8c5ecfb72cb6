"""Drains and cordons through `shardctl`: their targets, dry runs and expiry.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there. A drain has no *headroom* if the remaining executors could not take
its shards.
"""

import asyncio
import re

import pytest

from coordinator.api.admin.action_warnings import closest_host
from shard_coordinator.cli import awaited_work
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.views import AwaitedWork
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_host_is_drained_and_followed_to_the_end(
    shardctl, new_executor, operator, namespace
):
    await operator.declare_shards(namespace, ["a", "b"])
    async with new_executor("e1", host="host-e1") as first, new_executor("e2") as second:
        await until(lambda: len(first.running()) + len(second.running()) == 2)
        drained = await shardctl("executor drain --hostname host-e1 --reason kernel --wait -o name")
        assert drained.status == 0
        assert "drained" in drained.err
        (drain_id,) = drained.lines
        assert not first.running()
        listed = await shardctl("drain list")
        assert listed.rows[1][:3] == [drain_id, "host/host-e1", "drained"]
        assert "kernel" in (await shardctl(f"drain show {drain_id}")).out
        assert (await shardctl(f"drain wait {drain_id}")).status == 0
        assert (await shardctl("executor undrain --hostname host-e1")).status == 0
        assert (await shardctl(f"drain show {drain_id}")).status == cli_errors.NOT_FOUND


async def test_drain_requires_one_target_and_a_reason(shardctl):
    for arguments in ("", "e1 --hostname h", "e1 --executor e2"):
        result = await shardctl(f"executor drain {arguments} --reason x")
        assert result.status == cli_errors.USAGE
        assert "specify exactly one executor" in result.err
    assert (await shardctl("executor drain e1")).status == cli_errors.USAGE


async def test_a_dry_run_shows_moved_load_and_remaining_headroom(
    shardctl, new_executor, operator, namespace
):
    await operator.declare_shards(namespace, ["a", "b"])
    async with (
        new_executor("e1", capacity=1.0) as first,
        new_executor("e2", capacity=1.0) as second,
    ):
        await until(lambda: len(first.running()) + len(second.running()) == 2)
        preview = await shardctl("executor drain e1 --reason x --dry-run")
        assert (preview.status, preview.out) == (0, "")
        assert re.search(r"would drain executor e1.* \(\d shards?\), load \d", preview.err)
        assert "remaining executors: 1 (capacity 1); mean utilisation" in preview.err
        assert await operator.drains(namespace) == []
        moved = await shardctl("shard move a --to e2 --dry-run")
        assert "destination utilisation:" in moved.err
        as_json = await shardctl("executor drain e1 --reason x --dry-run -o json")
        # "room" describes the executors that would remain.
        assert as_json.json["room"]["executors"] == 1


async def test_a_drain_without_headroom_suggests_a_remedy(
    shardctl, new_executor, operator, namespace
):
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        result = await shardctl("executor drain e1 --reason x")
        assert result.status == cli_errors.CONFLICT
        assert "would_overload: no other executor can take its 1 shard" in result.err
        assert "pass --force" in result.err
        assert result.err.count("\n") == 1


async def test_actions_accept_an_expiry(shardctl, new_executor, operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        cordoned = await shardctl("executor cordon e1 --expires-in 2h -o json")
        assert cordoned.json["cordon"]["until"] > cordoned.json["cordon"]["since"]
        await shardctl("executor uncordon e1")
        pinned = await shardctl("shard pin a --to e1 --expires-in 1d -o json")
        assert pinned.json["pinned_until"]
        drain = await shardctl("executor drain --hostname h9 --reason x --expires-in 90s -o json")
        assert drain.json["until"]
        result = await shardctl("executor cordon e1 --expires-in soon")
        assert result.status == cli_errors.USAGE
        assert result.err.count("\n") == 1


@pytest.mark.parametrize("action", ["drain", "cordon"])
async def test_a_repeated_action_replaces_the_expiry(shardctl, cluster, namespace, action):
    node = cluster.nodes["n1"]
    command = f"executor {action} --host h1 --reason r"
    await shardctl(f"{command} --expires-in 1h")
    result = await shardctl(command)  # without an expiry
    state = node.store.state.namespaces[namespace]
    (record,) = (state.drains if action == "drain" else state.cordons).values()
    assert result.status == 0
    assert record.until_ms is None


@pytest.mark.parametrize("action", ["drain", "cordon"])
async def test_an_action_on_an_executor_that_left_can_be_ended_once(shardctl, new_executor, action):
    async with new_executor("e1"):
        assert (await shardctl(f"executor {action} e1 --reason r")).status == 0
    for expected in (0, cli_errors.NOT_FOUND):
        assert (await shardctl(f"executor un{action} e1 --dry-run")).status == expected
        assert (await shardctl(f"executor un{action} e1")).status == expected


@pytest.mark.parametrize(
    ("action", "status"),
    [("drain --wait", cli_errors.NOT_FOUND), ("drain --dry-run", 0), ("cordon", 0)],
)
async def test_a_host_without_executors_gets_a_warning(shardctl, new_executor, action, status):
    async with new_executor("e1", host="h1"):
        mistyped = await shardctl(f"executor {action} --reason x --host typo")
        correct = await shardctl(f"executor {action} --reason x --host h1")
    assert mistyped.status == status
    assert "has no executor on host 'typo'" in mistyped.err
    assert correct.status == 0
    assert "warning" not in correct.err


async def test_drain_with_wait_fails_for_an_unknown_host_and_suggests_a_known_one(
    shardctl, new_executor
):
    drain = "executor drain --reason x -o json"
    async with new_executor("e1", host="host-e1"):
        mistyped = await shardctl(f"{drain} --host HOST-E1 --wait")
    assert mistyped.status == cli_errors.NOT_FOUND
    assert "did you mean 'host-e1'?" in mistyped.err
    # No progress line suggests that the drain succeeded.
    assert "0 of 0" not in mistyped.err
    assert (await shardctl(f"drain wait {mistyped.json['id']}")).status == cli_errors.NOT_FOUND
    # A host whose executor has left is still known. Without --wait, any host is accepted.
    assert (await shardctl(f"{drain} --host host-e1 --wait")).status == 0
    assert (await shardctl(f"{drain} --host future")).status == 0


async def test_the_suggestion_prefers_a_hosts_full_name_to_a_merely_similar_one():
    assert closest_host("VM", ["vm2", "vm.example.com"]) == "vm.example.com"
    fleet = [f"worker-{number}.example.com" for number in range(1_000)]
    assert closest_host("wroker-417.example.com", fleet) == "worker-417.example.com"


async def test_a_value_may_look_like_a_global_option_and_a_choice_may_be_in_capitals(shardctl):
    # `--profile` is a global option, but here it is the value of `--reason`.
    result = await shardctl("executor drain --reason --profile -o JSON --host h1")
    assert result.json["reason"] == "--profile"


@pytest.mark.parametrize(
    ("left_s", "text"),
    [(3, "waiting for less than 1 min for export"), (0.9, "about to interrupt export of shard a")],
)
async def test_a_progress_line_says_when_work_runs_out_of_time(left_s, text):
    work = AwaitedWork(executor="e1", key="a", count=1, oldest_s=5, what="export", left_s=left_s)
    assert text in awaited_work.describe([work])


@pytest.mark.heavy
async def test_commands_name_the_work_that_a_move_waits_for(
    shardctl, new_executor, operator, namespace
):
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1", finish_timeout_s=270) as first:
        await until(first.running)
        async with new_executor("e2"):
            with first.owned("a").in_use("export 7"):
                drain_id = (await shardctl("executor drain e1 --reason x -o name")).out.strip()
                while "export 7" not in (await shardctl("shard show a")).out:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
                for command in (f"drain wait {drain_id}", "shard pin a --to e2 --wait"):
                    late = await shardctl(f"{command} --timeout 0.1")
                    assert "waiting for up to 5 min for export 7 of shard a" in late.err
            assert (await shardctl(f"drain wait {drain_id}")).status == 0
