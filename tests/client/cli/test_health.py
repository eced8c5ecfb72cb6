"""`shardctl` and the HTTP API show failing shards, restarts, and what a drain left unsaid.

`shardctl` runs a command line against a real node, in the test's own `namespace`. `new_executor`
creates a real executor there.
"""

import asyncio
import json
from uuid import UUID

import aiohttp
import pytest
from rich.cells import cell_len

from shard_coordinator import Executor
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.output import SHARDS, format_list
from tests.client.cli.running import shardctl_at
from tests.client.scripted import never_respond, ok, problem, scripted_server
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_starting_running_and_failing_shards_are_told_apart(
    shardctl, cluster, operator, namespace
):
    may_start = asyncio.Event()

    executor = Executor(cluster.endpoints, namespace=namespace, name="e1", leave_timeout_s=0.05)

    async def work(shard):
        if shard.key == "bad":
            await asyncio.sleep(0.01)
            raise LookupError("no\x1b table " + "x" * 300)

    @executor.shard
    async def run(shard):
        if shard.key == "slow":
            await may_start.wait()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(work(shard))
            yield

    async def health():
        return {view.key: view.health async for view in operator.shards(namespace)}

    async def is_reported():
        return await health() == {"bad": "failing", "good": "running", "slow": "starting"}

    await operator.declare_shards(namespace, ["bad", "good", "slow"])
    async with executor:
        await until(is_reported)
        failing = await shardctl("shard list --health FAILING")
        shown = await shardctl("shard show bad -o json")
        executors = await shardctl("executor list")
        may_start.set()
    assert [row[:2] for row in failing.rows] == [["KEY", "STATE"], ["bad", "owned"]]
    assert "failing  LookupError: no" in failing.out
    assert failing.out.rstrip().endswith("xx...")
    assert shown.json["failures"] >= 1
    assert shown.json["last_error"]["executor"] == "e1"
    assert len(shown.json["last_error"]["error"]) == 256
    assert "\x1b" not in shown.json["last_error"]["error"]
    assert [row[-2:] for row in executors.rows] == [["STARTING", "FAILING"], ["1", "1"]]


@pytest.mark.parametrize(
    ("state", "health", "shown"),
    [
        ("owned", "failing", "OSError"),
        ("parked", None, "OSError"),
        ("owned", "running", None),
        ("owned", None, None),  # the owner is silent, which an old error does not explain
    ],
)
async def test_a_list_shows_only_errors_that_still_apply(state, health, shown):
    (column,) = (column for column in SHARDS.columns if column.title == "LAST-ERROR")
    row = {"state": state, "health": health, "last_error": {"error": "OSError"}}
    assert column.cell(row) == shown


@pytest.mark.heavy
async def test_the_error_of_a_failed_start_is_shown(new_executor, operator, namespace):
    async def start(_shard):
        raise OSError("disk full")

    async def is_failing():
        return (await operator.shard(namespace, "a")).health == "failing"

    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1", on_start=start):
        await until(is_failing)
        assert "disk full" in (await operator.shard(namespace, "a")).last_error.error


async def test_restarts_and_an_executors_warning_are_shown(shardctl, cluster, namespace):
    url = f"{cluster.endpoints[0]}/v1/namespaces/{namespace}"
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        for incarnation in "abc":
            body = {"incarnation": incarnation, "sequence": 1, "joining": True, "warning": "a\nb"}
            await http.post(f"{url}/executors/e1/heartbeat", json=body)
        series = await (await http.get(f"{url}/balance/series")).json()
    assert [row[-1] for row in (await shardctl("executor list")).rows] == ["RESTARTS", "2"]
    assert (await shardctl("executor show e1 -o json")).json["problem"] == "a b"
    assert [crash["executor"] for crash in series["crashes"]] == ["e1", "e1"]


@pytest.mark.parametrize("action", ["drain", "undrain", "cordon", "uncordon"])
@pytest.mark.parametrize(("target", "meant"), [("hosts/hots-1", "host-1"), ("zones/EU", "eu")])
async def test_http_warns_of_a_misspelt_host_or_zone(
    cluster, new_executor, namespace, *, action, target, meant
):
    url = f"{cluster.endpoints[0]}/v1/namespaces/{namespace}/{target}/{action}"
    async with new_executor("e1", host="host-1", zone="eu"), aiohttp.ClientSession() as http:
        for query in ("?dry_run=true", ""):
            response = await http.post(url + query, json={})
            assert f"did you mean '{meant}'" in response.headers["X-Warnings"]
        if action == "drain":
            assert f"did you mean '{meant}'" in (await response.json())["warnings"][0]


async def test_the_cli_prints_a_warning_of_the_node_once(shardctl):
    assert len((await shardctl("executor cordon --host typo")).warnings) == 1


async def test_a_forced_eviction_warns_in_its_dry_run(shardctl, new_executor):
    async with new_executor("e1"):
        result = await shardctl("executor evict e1 --reason r --force --dry-run")
    assert "two owners" in result.warnings[0]


@pytest.mark.heavy
@pytest.mark.parametrize("target", ["e1", "--host h1", "--zone eu"])
async def test_a_drain_lists_its_failed_stops(shardctl, new_executor, operator, namespace, target):
    async def stop(_shard):
        raise OSError("disk full")

    await operator.declare_shards(namespace, ["a", "b"])
    async with new_executor("e1", host="h1", zone="eu", on_stop=stop) as first:
        await until(lambda: len(first.running()) == 2)
        async with new_executor("e2", host="h2"), new_executor("e3", host="h3"):
            result = await shardctl(f"executor drain {target} --reason r --wait")
            await shardctl("executor drain e2 --reason r --wait")
            assert "2 shards did not stop cleanly" in (await shardctl("status")).out
            failed, clean = await operator.drains(namespace)
    assert result.status == cli_errors.STOP_FAILED
    assert (failed.state, clean.warnings) == ("drained", [])
    assert (failed.result, failed.shards_lost) == ("lost", 2)
    assert "state may be lost: see the `stop_failed`" in failed.warnings[0]


async def test_a_drain_says_that_its_executor_ended_without_stopping_its_shards(
    cluster, operator, namespace
):
    url = f"{cluster.endpoints[0]}/v1/namespaces/{namespace}/executors/e1/heartbeat"
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        await http.post(url, json={"incarnation": "a", "sequence": 1, "joining": True, "host": "h"})

    async def is_owned():
        return (await operator.shard(namespace, "a")).executor

    await operator.declare_shards(namespace, ["a"])
    await until(is_owned)
    drain = await operator.drain_host(namespace, "h", reason="r", force=True)
    await operator.evict_executor(namespace, "e1", reason="r", force=True)
    warnings = (await operator.drain(namespace, drain.id)).warnings
    assert "1 shard did not stop cleanly, so state may be lost" in warnings[0]


async def test_the_dashboards_url_names_the_namespace(cluster):
    url = cluster.endpoints[0]
    assert (await shardctl_at(url, "-n jobs dashboard")).out == f"{url}/#ns=jobs\n"
    result = await shardctl_at(url, "dashboard")
    assert (result.out, result.err) == (f"{url}/\n", "")


@pytest.mark.parametrize(
    "fault", [never_respond, problem(502, "bad_gateway"), ok([])], ids=["hangs", "proxy", "no node"]
)
async def test_the_dashboards_url_names_a_node_that_responds_even_without_a_token(fault):
    async with (
        scripted_server(fault) as broken,
        scripted_server(problem(401, "unauthenticated")) as node,
    ):
        result = await shardctl_at(f"{broken.url},{node.url}", "dashboard")
    assert (result.out, result.err) == (f"{node.url}/\n", "")


async def test_the_dashboards_url_comes_with_a_warning_if_no_node_responds():
    async with scripted_server(problem(502, "bad_gateway")) as proxy:
        result = await shardctl_at(proxy.url, "dashboard")
    assert (result.status, result.out) == (0, f"{proxy.url}/\n")
    assert "warning: no node responded" in result.err


def failing_rows():
    errors = {str(UUID(int=n)): f"{'Rare' if n == 0 else 'Common'}: {'界' * 80}" for n in range(3)}
    row = {"state": "owned", "executor": "worker-7d9f8b6c5d-x2k4p", "epoch": 10**15}
    return [
        row | {"key": key, "health": "failing", "last_error": {"error": error, "pattern": error}}
        for key, error in errors.items()
    ]


async def test_failing_shards_are_listed_by_error_with_the_commonest_first():
    async with scripted_server(ok({"shards": failing_rows()})) as node:
        result = await shardctl_at(node.url, "-n jobs shard list --health failing")
    assert [row[0][-1] for row in result.rows[1:]] == ["1", "2", "0"]
    assert result.err == f"2 shard(s): Common: {'界' * 80}\n1 shard(s): Rare: {'界' * 80}\n"


async def test_failing_shards_with_long_keys_fit_into_100_columns():
    body = json.dumps({"shards": failing_rows()}).encode()
    lines = format_list(body, SHARDS, "table", has_header=True, width=100).splitlines()
    assert max(map(cell_len, lines)) == 100
    assert lines[0].split() == ["KEY", "STATE", "EXECUTOR", "HEALTH", "LAST-ERROR"]
    assert lines[1].startswith(str(UUID(int=0)))
    narrow = format_list(body, SHARDS, "table", has_header=True, width=80)
    assert max(map(cell_len, narrow.splitlines())) <= 80


async def test_the_errors_of_parked_shards_fit_too():
    rows = [row | {"parked_by": "coordinator"} for row in failing_rows()]
    body = json.dumps({"shards": rows}).encode()
    lines = format_list(body, SHARDS, "table", has_header=True, width=120).splitlines()
    assert max(map(cell_len, lines)) == 120
    assert lines[0].split()[-2:] == ["PARKED-BY", "LAST-ERROR"]


@pytest.mark.heavy
async def test_the_age_of_a_shards_oldest_job_is_shown(shardctl, cluster, operator, namespace):
    executor = Executor(cluster.endpoints, namespace=namespace, name="e1")
    may_end = asyncio.Event()

    @executor.task
    async def run(shard):
        with shard.in_use():
            await may_end.wait()
        await asyncio.Event().wait()

    async def has_age():
        return "OLDEST-JOB" in (await shardctl("shard list")).out

    async def has_no_age():
        return not await has_age()

    async with executor:
        assert (await shardctl("shard declare a --wait")).status == 0
        await until(has_age)
        age_s = (await operator.shard(namespace, "a")).oldest_job_s
        may_end.set()
        await until(has_no_age)
    assert age_s >= 1


async def test_a_childs_error_is_shown_until_it_is_retrieved(
    shardctl, cluster, namespace, monkeypatch
):
    monkeypatch.setattr("shard_coordinator.executor.runs.inference.child_errors._CHECK_S", 0.05)
    executor = Executor(cluster.endpoints, namespace=namespace, name="e1")
    may_end = asyncio.Event()

    async def ping():
        raise OSError("redis://app:hunter2@cache")

    @executor.task
    async def run(_shard):
        await asyncio.gather(ping(), may_end.wait(), return_exceptions=True)
        await asyncio.Event().wait()

    async def is_shown():
        return "OSError" in (await shardctl("shard list")).out

    async def is_gone():
        return not await is_shown()

    async with executor:
        assert (await shardctl("shard declare a --wait")).status == 0
        await until(is_shown)
        for command in ("shard show a", "cluster check"):
            result = await shardctl(command)
            assert "OSError: redis://" in result.out + result.err
            assert "hunter2" not in result.out + result.err
        may_end.set()
        await until(is_gone)


async def test_waiting_for_a_declared_shard_ends_if_it_gets_no_owner(shardctl):
    timed_out = await shardctl("shard declare a --wait --timeout 0.1s")
    assert timed_out.status == cli_errors.WAIT_TIMED_OUT
    assert (await shardctl("shard drain a --reason test")).status == 0
    assert (await shardctl("shard declare a --wait --timeout 30s")).status == cli_errors.CONFLICT
