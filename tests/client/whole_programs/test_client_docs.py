"""Runs the code blocks of the guides to the kit.

Each block has a name after its language, as in "python router". The tests supply the functions that
a block leaves to the reader, and run it against a `LocalCluster` (an in-process coordinator on
virtual time). Only the test of the shell blocks uses the `cluster` fixture, which is a real node.

`cluster.place({key: executor})` creates shards and moves them to those executors.
`executor.owned(key)` returns the shard's handle, or None if it does not run there.

`cluster.settle()` runs all work that waits for no timer.
"""

import asyncio
import contextlib
import functools
import os
import re
import shlex
import signal
import subprocess
import sys
import types
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

import shard_coordinator
from coordinator.demo.ports import free_ports
from shard_coordinator import (
    CallRefused,
    Executor,
    LeaseState,
    Method,
    Owner,
    Router,
    SqlStore,
    Stored,
)
from shard_coordinator.examples import transport
from shard_coordinator.testing import LocalCluster
from tests.client import cli_run
from tests.client.callback_log import noop

DOCS = Path(__file__).parents[3] / "docs"
GUIDES = (
    "workers/client.md",
    "workers/tasks.md",
    "workers/serving.md",
    "workers/transport.md",
    "workers/state.md",
    "workers/load.md",
    "adoption.md",
)
PAGE = "".join((DOCS / name).read_text() for name in GUIDES)
PYTHON_BLOCKS = dict(re.findall(r"```python (\S+)\n(.*?)```", PAGE, re.DOTALL))
SHELL_BLOCKS = dict(re.findall(r"```bash (\S+)\n(.*?)```", PAGE, re.DOTALL))


def run_block(name, /, **variables):
    """Execute a code block and return its globals."""
    exec(compile(PYTHON_BLOCKS[name], f"guide:{name}", "exec"), variables)  # noqa: S102 - our own page
    return variables


def test_every_code_block_is_tested():
    assert PAGE.count("```") == 2 * (len(PYTHON_BLOCKS) + len(SHELL_BLOCKS))
    # tests/docs/test_adoption.py runs these.
    elsewhere = {"placement", "worker", "move-back", "check-back", "unpin", "clean-up"}
    elsewhere |= {"outbox", "server"}  # in tests/docs/copied/
    elsewhere |= {"health"}  # in tests/client/executor/session/test_health_example.py
    assert set(PYTHON_BLOCKS) - elsewhere == {
        "task",
        "thread",
        "cursor",
        "router",
        "batch",
        "methods",
        "owner",
        "caller",
        "withdrawal",
        "backlog",
        "test",
        "fallback",
    }
    assert set(SHELL_BLOCKS) - elsewhere == {"create", "first-day", "look", "switch-on"}


class FakeJobQueue:
    """Yields `job_count` jobs and then waits for ever. Records the epoch of each job."""

    def __init__(self, job_count):
        self.job_count = job_count
        self.epochs = []

    async def take(self, _key, timeout_s):
        await asyncio.sleep(timeout_s)
        return await anext(aiter(self)) if len(self.epochs) < self.job_count else None

    async def __aiter__(self):
        for _ in range(self.job_count):
            yield types.SimpleNamespace(do=self._do_job)
        await asyncio.Event().wait()

    async def _do_job(self, epoch):
        self.epochs.append(epoch)


async def test_the_task_example_follows_its_table_and_leaves_on_a_signal():
    queue, rows = FakeJobQueue(job_count=2), [(7,)]

    async def fetch(_query):
        return rows

    page = run_block("task", db=types.SimpleNamespace(fetch=fetch), take_message=queue.take)
    async with LocalCluster(namespace="jobs") as cluster:
        running = asyncio.create_task(page["run_worker"](cluster.endpoints, "a"))
        await cluster.until(lambda: len(queue.epochs) == 2)
        assert cluster.owners() == {"7": "a"}
        os.kill(os.getpid(), signal.SIGTERM)
        await running
        assert cluster.owners() == {}


async def test_the_backlog_example_gets_relief_for_a_full_pool():
    async def compute(processes, _function):
        async with processes:
            await asyncio.sleep(1)

    def new_worker(name):
        loop = types.SimpleNamespace(
            run_in_executor=lambda *call: asyncio.create_task(compute(*call))
        )
        in_virtual_time = {
            "ProcessPoolExecutor": asyncio.Semaphore,
            "asyncio": types.SimpleNamespace(get_running_loop=lambda: loop),
        }
        page = run_block(
            "backlog", Executor=Executor, endpoints=cluster.endpoints, name=name, **in_virtual_time
        )

        @page["executor"].task
        async def run(shard):
            while True:
                calls = [page["run_in_pool"](None) for _ in range(2) if shard.key in busy]
                await asyncio.gather(*calls, asyncio.sleep(1))

        return page["executor"]

    busy = set()
    async with (
        LocalCluster(
            namespace="jobs", shard_count=14, policy={"balancer": {"mode": "on"}}
        ) as cluster,
        new_worker("a") as a,
        new_worker("b") as b,
    ):
        await cluster.advance(120)
        busy.update(a.running())
        assert len(busy) == 7
        await cluster.advance(20)
        assert busy & b.running().keys()


async def test_the_cursor_example_continues_on_the_next_executor():
    saved, done = {}, []

    async def load(_shard, key):
        return saved.get(key, 0)

    async def save(_shard, key, value):
        saved[key] = value

    async def do(job_id):
        done.append(job_id)
        await asyncio.sleep(0.3)

    async def messages_of(_key, after):
        for job_id in range(after + 1, 100):
            yield types.SimpleNamespace(id=job_id, do=functools.partial(do, job_id))

    async with LocalCluster(namespace="jobs", shard_count=1) as cluster:
        for name, job_count in (("a", 10), ("b", 20)):
            store = Stored(load=load, save=save)
            variables = run_block(
                "cursor",
                endpoints=cluster.endpoints,
                Executor=functools.partial(Executor, name=name),
                messages_of=messages_of,
                SqlStore=lambda *_, s=store, **_k: s,
            )
            async with variables["executor"]:
                await cluster.until(lambda count=job_count: len(done) >= count)
    assert done == list(range(1, saved["0"] + 1))


@pytest.mark.long
@pytest.mark.asyncio(loop_scope="session")
async def test_the_thread_example_polls_until_a_signal(cluster, namespace):
    program = PYTHON_BLOCKS["thread"].replace('"jobs"', repr(namespace)) + (
        "import os, signal\n"
        "send_due_reports = lambda: (print('sent'), os.kill(os.getpid(), signal.SIGTERM))\n"
        f"run_worker({cluster.endpoints!r}, 'a')"
    )
    output = await asyncio.to_thread(subprocess.check_output, [sys.executable, "-c", program])
    assert output.startswith(b"sent")


def new_executor(cluster, name):
    return cluster.executor(name, address=f"{name}:80", on_start=noop, on_stop=noop)


async def test_the_caller_finds_the_owner_before_and_after_a_move():
    async with (
        LocalCluster() as cluster,
        new_executor(cluster, "a") as a,
        new_executor(cluster, "b") as b,
        Router(cluster.endpoints, namespace="test") as router,
    ):
        calls, processes = [], {"a:80": a, "b:80": b}

        async def call(address, tenant, _job):
            calls.append(address)
            return processes[address].owned(tenant) is not None

        # The block's `submit` calls the owner, and looks for another while `call` returns False.
        submit = run_block("router", call=call)["submit"]
        await submit(router, "new", message=1)
        assert calls[-1] == cluster.owners()["new"] + ":80"
        await cluster.place({"acme": "a"})
        await submit(router, "acme", message=1)
        assert calls[-1] == "a:80"
        # Job 2 is submitted during the move, and job 3 after it.
        moving = asyncio.create_task(cluster.move("acme", "b"))
        await asyncio.sleep(0)
        await submit(router, "acme", message=2)
        await moving
        await submit(router, "acme", message=3)
        assert calls[-1] == "b:80"


@pytest.mark.asyncio(loop_scope="session")
async def test_the_batch_example_delivers_over_http_and_reports_a_parked_key(
    cluster, namespace, operator, tmp_path
):
    (port,) = free_ports(1)
    address, lists = f"127.0.0.1:{port}", SqlStore(f"sqlite:///{tmp_path}/a", type=list[str])
    async with (
        Executor(cluster.endpoints, namespace=namespace, address=address, state=lists) as executor,
        Router(cluster.endpoints, namespace=namespace) as router,
        transport.open_session() as http,
    ):
        own = {"address": address, "executor": executor, "lists": lists, "router": router}
        page = run_block("batch", **vars(transport), **own, http=http)
        await operator.drain_shard(namespace, "on-hold", reason="test", create=True)
        items = {"lamp": ["on"], "door": ["open", "shut"]}
        publishing = asyncio.create_task(page["publish"](items | {"on-hold": ["off"]}))
        await router.lookup("lamp")  # the server does not listen yet
        app = web.Application()
        app.router.add_post("/batch", page["on_batch"])
        async with TestServer(app, port=port):
            result = await publishing
        assert (result.delivered, set(result.parked)) == (items.keys(), {"on-hold"})
        assert {key: executor.state(executor.owned(key)) for key in items} == items


async def test_the_accounts_example_answers_calls_and_saves_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with LocalCluster(namespace="accounts") as cluster, cluster.router() as router:
        shared = run_block("methods", endpoints=cluster.endpoints, __name__=__name__)
        async with run_block("owner", **shared)["executor"] as first:
            balance, values, errors = await run_block("caller", **shared)["pay_salaries"](router)
            await cluster.kill(first.name)
        assert (balance, values, list(errors)) == (500, {"ann": 600}, ["bob"])
        assert type(errors["bob"]) is shared["Overdrawn"]
        async with run_block("owner", **shared)["executor"]:
            assert await router.ask("ann", shared["get_balance"], None) == 600


async def test_the_withdrawal_example_saves_its_number_and_runs_no_dry_run(tmp_path):
    page = run_block("withdrawal", __name__=__name__)
    newer = page["Withdrawal"]
    older = msgspec.defstruct("Withdrawal", [("cents", int)], forbid_unknown_fields=True)
    method, store = Method[newer, int]("withdraw"), SqlStore(f"sqlite:///{tmp_path}/a", type=int)

    async def on_withdraw_before(shard, request, stored):
        return await page["on_withdraw"](shard, newer(request.cents), stored)

    async with LocalCluster() as cluster, cluster.router() as router:
        first, second = cluster.executor("a", state=store), cluster.executor("b", state=store)
        first.serve(Method[older, int]("withdraw"))(on_withdraw_before)
        second.serve(method)(page["on_withdraw"])
        async with first:
            assert await router.ask("ann", method, newer(10)) == -10
            with pytest.raises(CallRefused, match="dry_run"):
                await router.ask("ann", method, newer(60, dry_run=True))
        async with second:
            assert await router.ask("ann", method, newer(60, dry_run=True)) == -10


class Service:
    """The service that the guide's example test uses."""

    def __init__(self, endpoints, name):
        self._executor = Executor(
            endpoints, namespace="test", name=name, on_start=noop, on_stop=noop
        )

    async def __aenter__(self):
        await self._executor.__aenter__()
        return self

    async def __aexit__(self, *error):
        await self._executor.__aexit__(None, None, None)

    async def serves(self, key):
        return self._executor.owned(key) is not None

    def running(self):
        return self._executor.running()


async def test_the_example_test_passes():
    example_test = run_block("test", Service=Service)["test_failover_and_outage"]
    # As with the kit's pytest fixture, the cluster is not entered. It starts on first use.
    cluster = LocalCluster()
    try:
        await example_test(cluster)
    finally:
        await cluster.__aexit__(None, None, None)


async def test_the_fallback_router_hashes_until_it_has_a_table(tmp_path):
    """Until it reaches the coordinator, this router hashes keys over a fixed list of executors."""
    addresses = {name: f"{name}:80" for name in ("a", "b", "c")}
    # Replace the page's folder with a temporary one.
    source = PYTHON_BLOCKS["fallback"].replace("/var/lib/tenants", str(tmp_path))
    page = {}
    exec(compile(source, "adoption.md:fallback", "exec"), page)  # noqa: S102
    policy = {"initial_placement": "hash", "initial_hold_s": 60, "balancer": {"mode": "dry_run"}}
    keys = [f"tenant-{number}" for number in range(30)]
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(LocalCluster(namespace="tenants", policy=policy))
        cluster.down()
        router = await stack.enter_async_context(
            page["hashing_router"](cluster.endpoints, addresses)
        )
        hashed = {key: router.owner(key) for key in keys}
        # Epoch 0 marks an owner that was chosen by hashing.
        assert all(isinstance(owner, Owner) and owner.epoch == 0 for owner in hashed.values())
        cluster.up()
        # The executors join 20 s apart. Nothing is placed until none has joined for
        # `initial_hold_s`, so the coordinator hashes over all three.
        for name in addresses:
            await stack.enter_async_context(new_executor(cluster, name))
            await cluster.advance(20)
        await cluster.operator().declare_shards("tenants", keys)
        await cluster.until(lambda: len(cluster.owners()) == len(keys), within_s=120)
        await cluster.settle()
        for key in keys:
            placed = router.owner(key)
            assert placed is not None
            assert placed.epoch > 0
            # The coordinator placed each shard where the router had hashed it.
            assert (placed.executor, placed.address) == (hashed[key].executor, hashed[key].address)


async def run_shell_block(name, api_url):
    """Run the `shardctl` commands of a shell block, and return their output."""
    script = SHELL_BLOCKS[name].replace("\\\n", "").replace("$API", api_url)
    output = ""
    for line in script.splitlines():
        command, *args = shlex.split(line, comments=True)
        assert command == "shardctl"
        result = await asyncio.to_thread(cli_run.run_shardctl, *args)
        assert result.status == 0, result.err
        output += result.out
    return output


@pytest.mark.asyncio(loop_scope="session")
async def test_the_commands_do_what_the_guide_says(cluster, operator, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "placement.csv").write_text("key,executor\nacme,worker-1\n")
    # This block creates the open namespace "jobs" and the fixed one "sessions".
    await run_shell_block("create", cluster.endpoints[0])
    assert (await operator.namespace("jobs")).kind == "open"
    assert (await operator.namespace("sessions")).shard_count == 256
    # This one creates "tenants" with the balancer in dry-run mode, and imports placement.csv.
    await run_shell_block("first-day", cluster.endpoints[0])
    policy = (await operator.namespace("tenants")).policy
    assert policy.balancer.mode == "dry_run"
    assert [shard.executor for shard in await operator.export_shards("tenants")] == ["worker-1"]
    # These two show the balancer's status and plan, and then switch it on.
    assert "spread" in (await run_shell_block("look", cluster.endpoints[0])).lower()
    await run_shell_block("switch-on", cluster.endpoints[0])
    policy = (await operator.namespace("tenants")).policy
    assert policy.balancer.mode == "on"
    # Other tests share the node, and one of them creates "tenants" too. "jobs" stays, because
    # the `cluster` fixture had already created it.
    for name in ("sessions", "tenants"):
        await operator.delete_namespace(name, force=True)


def test_the_documented_lease_states_and_errors_exist():
    reference = (Path(__file__).parents[3] / "docs/workers/kit.md").read_text()
    for word in ("SUSPENDED", "LOST", "CONTINUED"):
        assert word in reference
        assert LeaseState[word]
    for name in ("ShardParked", "FencedOut", "IncarnationClosed", "NoLeader", "Unreachable"):
        assert name in reference
        assert name in shard_coordinator.__all__


def test_documented_local_cluster_methods_exist():
    (table,) = re.findall(r"\| `LocalCluster` method (.*?)\n\n", PAGE, re.DOTALL)
    for name in re.findall(r"`(\w+)`", table):
        assert callable(getattr(LocalCluster, name)), name
