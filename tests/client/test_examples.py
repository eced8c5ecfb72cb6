"""Runs the programs in `shard_coordinator/examples` as subprocesses against a real node.

They are a rate limiter, task lists stored in SQLite, a runner of per-tenant job files, and an
executor written in shell. The Python examples run as two processes, named "a" and "b".

`cluster` is one real node that the tests share. `make_namespace(name)` creates the namespace that
an example expects, and returns an operator. `until(condition)` polls, and returns the first truthy
result.
"""

import asyncio
import contextlib
import os
import shutil
import sqlite3
import sys
from pathlib import Path

import aiohttp
import pytest

import shard_coordinator
from shard_coordinator import Operator
from tests.client.cluster import SHORT_LEASE_POLICY, session_loop_fixture
from tests.waiting import until

pytestmark = pytest.mark.long

FOLDER = Path(shard_coordinator.__file__).parent / "examples"
on_nodes_loop = pytest.mark.asyncio(loop_scope="session")


@contextlib.asynccontextmanager
async def running(*command, exits_cleanly=True):
    """Run a program that must stay alive during the block.

    With `exits_cleanly`, it then gets SIGTERM and must exit with status 0. Otherwise it is killed.
    """
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdout=asyncio.subprocess.PIPE
    )
    try:
        yield process
        assert process.returncode is None
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate() if exits_cleanly else process.kill()
        async with asyncio.timeout(20):
            status = await process.wait()
    assert status == 0 or not exits_cleanly


@contextlib.asynccontextmanager
async def services(cluster, module, count, folder, *, exits_cleanly=False):
    """Start several processes of an example and yield their URLs by name."""
    async with contextlib.AsyncExitStack() as stack:
        started = [
            await stack.enter_async_context(
                running(
                    *(sys.executable, "-m", f"shard_coordinator.examples.{module}", "--name", name),
                    *("--endpoints", ",".join(cluster.endpoints), "--folder", folder),
                    # The last executor has no handoff target and waits for a timeout.
                    exits_cleanly=exits_cleanly and name != "a",
                )
            )
            for name in "abc"[:count]
        ]
        urls = {}
        for process in started:
            async with asyncio.timeout(20):
                # An example's first line of output ends with its name and URL.
                _, name, url = (await process.stdout.readline()).decode().split()
            urls[name] = url
        yield urls


@session_loop_fixture()
async def make_namespace(cluster):
    """Create the examples' namespaces with their claim windows closed."""
    created = []
    async with Operator(cluster.endpoints) as operator:

        async def make(name, *, shard_count=None, **policy):
            await operator.create_namespace(
                name,
                kind="open" if shard_count is None else "fixed",
                shard_count=shard_count,
                # A long lease, because an expiry would discard a shard's state and unreported load.
                policy={**SHORT_LEASE_POLICY, "lease_ttl_s": 20, **policy},
            )
            created.append(name)
            await cluster.close_claim_window(name)
            return operator

        yield make
        for name in created:
            await operator.delete_namespace(name, force=True)


@on_nodes_loop
async def test_the_rate_limit_holds_across_all_servers(cluster, make_namespace, tmp_path):
    operator = await make_namespace("limits", shard_count=64)
    async with (
        services(cluster, "rate_limiter", count=2, folder=tmp_path, exits_cleanly=True) as urls,
        aiohttp.ClientSession() as http,
    ):

        async def take(caller):
            url = urls["ab"[next(request_numbers) % 2]]  # alternate between the processes
            async with http.post(f"{url}/take/{caller}") as response:
                return response.status

        request_numbers = iter(range(10_000))
        for caller in ("alice", "bob"):
            # All processes share one bucket: a burst of ten, then one per second.
            statuses = [await take(caller) for _ in range(20)]
            assert set(statuses) <= {200, 429}, statuses
            assert 10 <= statuses.count(200) <= 13
        # The two processes own the 64 shards between them.
        view = await operator.executors("limits")
        assert len(view) == 2
        assert sum(executor.shards for executor in view) == 64


@on_nodes_loop
async def test_no_task_is_lost_or_handed_out_twice_while_lists_move(
    cluster, make_namespace, tmp_path
):
    operator = await make_namespace("lists")
    names = [f"list-{number}" for number in range(4)]
    async with (
        services(cluster, "task_lists", count=2, folder=tmp_path) as urls,
        aiohttp.ClientSession() as http,
    ):
        added, taken_tasks = set(), []

        async def add(list_index, number):
            url, task = urls["ab"[number % 2]], f"{names[list_index]}/{number}"
            while True:
                async with http.post(f"{url}/lists/{names[list_index]}", data=task) as response:
                    if response.status == 201:
                        return added.add(task)
                await asyncio.sleep(0.05)

        async def take_tasks(list_index):
            while True:
                async with http.get(
                    f"{urls['ba'[list_index % 2]]}/lists/{names[list_index]}"
                ) as response:
                    if response.status == 200:
                        taken_tasks.append((await response.text()).strip())
                    else:
                        await asyncio.sleep(0.05)

        # Consumers take tasks from every list while producers add them, through both processes.
        workers = [asyncio.create_task(take_tasks(list_index)) for list_index in range(len(names))]
        for number in range(12):
            await asyncio.gather(*(add(list_index, number) for list_index in range(len(names))))
            # Three times along the way, move a list to the other process.
            if number % 4 == 2:
                key = names[number % len(names)]
                owner = (await operator.shard("lists", key)).executor
                other = "b" if owner == "a" else "a"
                await operator.move_shard("lists", key, other, reason="test")
        assert await until(lambda: len(taken_tasks) >= len(added))
        assert sorted(taken_tasks) == sorted(added)
        assert len(added) == 48  # 12 tasks in each of 4 lists
        for worker in workers:
            worker.cancel()
    with sqlite3.connect(tmp_path / "tasks.sqlite") as database:
        # Taking a task deletes its row.
        assert database.execute("SELECT count(*) FROM tasks").fetchone() == (0,)


@on_nodes_loop
async def test_every_job_is_done_and_the_tenant_with_the_longest_jobs_has_the_highest_load(
    cluster, make_namespace, tmp_path
):
    operator = await make_namespace("tenants")
    # Each tenant is a shard with a folder of three jobs. A job file holds the job's cost in
    # milliseconds, and is renamed to `.done` once it has run.
    for tenant in ("acme", "beta", "corp", "dima"):
        (tmp_path / tenant).mkdir()
        for number in range(3):
            milliseconds = 300 if tenant == "acme" else 10
            (tmp_path / tenant / f"{number}.job").write_text(f"{milliseconds}\n")
    async with services(cluster, "tenant_jobs", count=2, folder=tmp_path):
        assert await until(lambda: len(list(tmp_path.glob("*/*.done"))) == 12)
        assert not list(tmp_path.glob("*/*.job"))

        async def loads():
            loads_by_key = {shard.key: shard.load async for shard in operator.shards("tenants")}
            return (
                loads_by_key if len(loads_by_key) == 4 and (loads_by_key["acme"] or 0) > 0 else None
            )

        measured = await until(loads)
        assert max(measured, key=lambda key: measured[key] or 0.0) == "acme"


@on_nodes_loop
async def test_a_shell_script_can_be_an_executor(cluster, make_namespace, tmp_path):
    operator = await make_namespace("shell", lease_ttl_s=10, heartbeat_interval_s=2)
    log_file = tmp_path / "calls.log"
    work = tmp_path / "work.sh"
    work.write_text(f'#!/bin/sh\necho "$(basename "$0") $*" >> {log_file}\n')
    work.chmod(0o755)
    await operator.declare_shards("shell", ["orders", "a shard/with more"])
    script = FOLDER / "executor.sh"

    def lines():
        return log_file.read_text().splitlines() if log_file.exists() else []

    # The arguments are the endpoint, the namespace, the executor's name and the program that it
    # calls to start and stop a shard.
    async with running("sh", script, cluster.endpoints[0], "shell", "sh-1", work):
        await until(lambda: len(lines()) == 2)
        owner = await operator.shard("shell", "orders")
        assert owner.executor == "sh-1"
        assert f"work.sh start orders {owner.epoch}" in lines()
        async with running("sh", script, cluster.endpoints[0], "shell", "sh-2", work):
            await until(lambda: has_joined(operator, "shell", "sh-2"))
            await operator.move_shard("shell", "orders", "sh-2", reason="test")

            async def moved():
                view = await operator.shard("shell", "orders")
                return view if view.executor == "sh-2" and view.epoch > owner.epoch else None

            new_owner = await until(moved)
            await until(lambda: f"work.sh start orders {new_owner.epoch}" in lines())
            stop, start = f"stop orders {owner.epoch}", f"start orders {new_owner.epoch}"
            # The old owner stopped the shard before the new one started it.
            assert lines().index(f"work.sh {stop}") < lines().index(f"work.sh {start}")
    # On SIGTERM both scripts stopped every shard and left the namespace.
    assert sum(" start " in line for line in lines()) == sum(" stop " in line for line in lines())
    assert await operator.executors("shell") == []


@on_nodes_loop
async def test_a_shell_executor_that_is_ended_during_a_request_stops_its_shards(
    cluster, make_namespace, tmp_path
):
    operator = await make_namespace("signal", lease_ttl_s=10, heartbeat_interval_s=2)
    await operator.declare_shards("signal", ["orders"])
    log_file = tmp_path / "calls.log"
    programs = {
        "work": f'echo "$1 $2" >> {log_file}',
        # Once the shard has started, this `curl` sends the script SIGTERM before each request.
        "curl": f'[ ! -e {log_file} ] || kill $PPID; exec {shutil.which("curl")} "$@"',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    command = ("sh", FOLDER / "executor.sh", cluster.endpoints[0], "signal", "sh-1", "work")
    path = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    process = await asyncio.create_subprocess_exec(*command, env=os.environ | path)
    try:
        await asyncio.wait_for(process.wait(), 40)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    assert (process.returncode, log_file.read_text()) == (0, "start orders\nstop orders\n")


async def has_joined(operator, namespace, name):
    return any(executor.executor == name for executor in await operator.executors(namespace))


def test_every_example_is_listed_and_says_how_it_is_started():
    about = (FOLDER / "__init__.py").read_text()
    for path in FOLDER.iterdir():
        # `__init__.py` is the list itself, and `frontend.py` is shared code, not an example.
        if path.suffix in {".py", ".sh"} and path.stem not in {"__init__", "frontend"}:
            assert path.stem in about
            assert "shard_coordinator.examples" in path.read_text() or path.suffix == ".sh"
