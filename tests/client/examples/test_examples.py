"""Runs the programs in `shard_coordinator/examples` as subprocesses against a real node.

They are a rate limiter, task lists stored in SQLite, a runner of per-tenant job files, and an
executor written in shell. `cluster` is one real node that the tests share. `until(condition)`
polls, and returns the first truthy result.
"""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from http import HTTPStatus
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

import shard_coordinator
from shard_coordinator import Operator
from shard_coordinator.examples import rate_limiter
from tests.client.cluster import SHORT_LEASE_POLICY, session_loop_fixture
from tests.client.examples.outages import refuse_writes
from tests.waiting import PATIENCE_S, until

pytestmark = pytest.mark.long

FOLDER = Path(shard_coordinator.__file__).parent / "examples"
on_session_loop = pytest.mark.asyncio(loop_scope="session")
BUSYBOX, BASH = shutil.which("busybox"), shutil.which("bash")
needs_shells = pytest.mark.skipif(
    not (BUSYBOX and BASH and shutil.which("dash")), reason="needs dash, bash and BusyBox"
)


@contextlib.asynccontextmanager
async def run_program(*command, stop_signal=signal.SIGTERM):
    """Run a program that must stay alive during the block, and exit with status 0 on SIGTERM."""
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdout=asyncio.subprocess.PIPE
    )
    try:
        yield process
        assert process.returncode is None
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(stop_signal)
        async with asyncio.timeout(20):
            status = await process.wait()
    if stop_signal is signal.SIGTERM:
        assert status == 0


@contextlib.asynccontextmanager
async def run_two_processes(cluster, example, folder, *, stop_b_with=signal.SIGKILL):
    """Run an example as the executors "a" and "b", and yield their two URLs."""
    command = [sys.executable, "-m", f"shard_coordinator.examples.{example}"]
    command += ["--endpoints", ",".join(cluster.endpoints), "--folder", folder]
    async with (
        # "a" exits last. It is killed, because it would wait in vain for a handoff target.
        run_program(*command, "--name", "a", stop_signal=signal.SIGKILL) as a,
        run_program(*command, "--name", "b", stop_signal=stop_b_with) as b,
    ):
        async with asyncio.timeout(40):
            first_lines = [await process.stdout.readline() for process in (a, b)]
        # An example's first line of output ends with its URL.
        yield [line.decode().split()[-1] for line in first_lines]


@session_loop_fixture()
async def create_namespace(cluster):
    """A function that creates a namespace, ready to assign shards, and returns an operator."""
    created = []
    async with Operator(cluster.endpoints) as operator:

        async def create(name, *, shard_count=None, **policy):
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

        yield create
        for name in created:
            await operator.delete_namespace(name, force=True)


async def has_joined(operator, namespace, name):
    return any(executor.executor == name for executor in await operator.executors(namespace))


@on_session_loop
async def test_the_rate_limit_holds_across_all_servers(cluster, create_namespace, tmp_path):
    operator = await create_namespace("limits", shard_count=64)
    async with (
        run_two_processes(cluster, "rate_limiter", tmp_path, stop_b_with=signal.SIGTERM) as urls,
        aiohttp.ClientSession() as http,
    ):
        for caller in ("alice", "bob"):
            statuses, began_at = [], time.monotonic()
            for url in urls * 10:  # 20 requests, which alternate between the processes
                async with http.post(f"{url}/take/{caller}") as response:
                    statuses.append(response.status)
            assert set(statuses) <= {200, 429}, statuses
            # The processes share the caller's token bucket: one burst of 10, plus its refill.
            refill = rate_limiter.PER_S * (time.monotonic() - began_at)
            assert 10 <= statuses.count(200) <= 10 + refill
        # The two processes own the 64 shards between them.
        executors = await operator.executors("limits")
        assert len(executors) == 2
        assert sum(executor.shards for executor in executors) == 64


@on_session_loop
@pytest.mark.parametrize("stop", ["drain", "kill", "outage"])
async def test_no_task_is_lost_while_lists_move(cluster, create_namespace, tmp_path, stop):
    operator = await create_namespace("lists", lease_ttl_s=5 if stop == "kill" else 20)
    list_names = [f"list-{number}" for number in range(4)]  # each list is a shard
    added_tasks, taken_tasks = set(), []
    command = [sys.executable, "-m", "shard_coordinator.examples.task_lists", "--name", "c"]
    command += ["--endpoints", ",".join(cluster.endpoints), "--folder", tmp_path]

    async def add_task(url, list_name, task):
        while task not in added_tasks:
            async with http.post(f"{url}/lists/{list_name}", data=task) as response:
                if response.status == HTTPStatus.CREATED:
                    added_tasks.add(task)

    async def take_tasks(url, list_name):
        while True:  # each poll has a connection of its own, as with curl
            with contextlib.suppress(aiohttp.ClientError):
                async with http.get(f"{url}/lists/{list_name}") as response:
                    if response.status == HTTPStatus.OK:
                        taken_tasks.append((await response.text()).strip())
            await asyncio.sleep(0.02)

    async def add_tasks(numbers):
        for number, name in itertools.product(numbers, list_names):
            await add_task(urls[number % 2], name, f"{name}/{number}")

    async with (
        run_two_processes(cluster, "task_lists", tmp_path) as urls,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http,
        asyncio.TaskGroup() as tasks,
    ):
        async with run_program(*command, stop_signal=signal.SIGKILL) as third:
            third_url = (await third.stdout.readline()).decode().split()[-1]
            await add_tasks(range(10))
            for name in list_names:
                if (await operator.shard("lists", name)).executor != "c":
                    await operator.move_shard("lists", name, "c", reason="test")

            async def count_on_third():
                return sum([shard.executor == "c" async for shard in operator.shards("lists")])

            await until(count_on_third)
            pairs = itertools.product([*urls, third_url], list_names)
            consumers = [tasks.create_task(take_tasks(*pair)) for pair in pairs]
            producer = tasks.create_task(add_tasks(range(10, 30)))
            await until(lambda: taken_tasks)
            if stop == "outage":
                await refuse_writes(tmp_path / "lists.sqlite")
                await producer
                await until(lambda: set(taken_tasks) == added_tasks and not saved_tasks(tmp_path))
            elif stop == "drain":
                await operator.drain_executor("lists", "c", reason="test")
                await producer
                await until(lambda: set(taken_tasks) == added_tasks)
                assert sorted(taken_tasks) == sorted(added_tasks)
                await until(lambda: not saved_tasks(tmp_path))
        await producer
        await until(lambda: set(taken_tasks) == added_tasks and not saved_tasks(tmp_path))
        assert len(added_tasks) == 30 * len(list_names)
        for consumer in consumers:
            consumer.cancel()


def saved_tasks(folder):
    with contextlib.closing(sqlite3.connect(folder / "lists.sqlite", timeout=10)) as database:
        rows = database.execute("SELECT value FROM shard_state").fetchall()
    return [task for (value,) in rows for task in json.loads(value)]


@on_session_loop
async def test_every_job_is_done_and_the_tenant_with_the_longest_jobs_has_the_highest_load(
    cluster, create_namespace, tmp_path
):
    operator = await create_namespace("tenants")
    # Each tenant is a shard with a folder of three jobs. A job file holds the job's cost in
    # milliseconds, and is renamed to `.done` once it has run.
    for tenant in ("acme", "beta", "corp", "dima"):
        (tmp_path / tenant).mkdir()
        for number in range(3):
            milliseconds = 300 if tenant == "acme" else 10
            (tmp_path / tenant / f"{number}.job").write_text(f"{milliseconds}\n")
    async with run_two_processes(cluster, "tenant_jobs", tmp_path):
        assert await until(lambda: len(list(tmp_path.glob("*/*.done"))) == 12)
        assert not list(tmp_path.glob("*/*.job"))

        async def loads_once_reported():
            loads = {shard.key: shard.load or 0.0 async for shard in operator.shards("tenants")}
            return loads if len(loads) == 4 and loads["acme"] > 0 else None

        loads = await until(loads_once_reported)
        assert max(loads, key=loads.get) == "acme"


@on_session_loop
async def test_a_shell_script_can_be_an_executor(cluster, create_namespace, tmp_path):
    operator = await create_namespace("shell", lease_ttl_s=10, heartbeat_interval_s=2)
    log_file = tmp_path / "calls.log"
    # The executor calls this program with "start KEY EPOCH" or "stop KEY EPOCH", which it logs.
    work = tmp_path / "work.sh"
    work.write_text(f'#!/bin/sh\necho "$*" >> {log_file}\n')
    work.chmod(0o755)
    await operator.declare_shards("shell", ["orders", "a shard/with more"])
    script = FOLDER / "executor.sh"

    def logged_calls():
        return log_file.read_text().splitlines() if log_file.exists() else []

    # The arguments are the endpoint, the namespace, the executor's name and the program.
    async with run_program("sh", script, cluster.endpoints[0], "shell", "sh-1", work):
        await until(lambda: len(logged_calls()) == 2)
        owner = await operator.shard("shell", "orders")
        assert owner.executor == "sh-1"
        assert f"start orders {owner.epoch}" in logged_calls()
        async with run_program("sh", script, cluster.endpoints[0], "shell", "sh-2", work):
            await until(lambda: has_joined(operator, "shell", "sh-2"))
            await operator.move_shard("shell", "orders", "sh-2", reason="test")

            async def moved():
                view = await operator.shard("shell", "orders")
                return view if view.executor == "sh-2" and view.epoch > owner.epoch else None

            new_owner = await until(moved)
            await until(lambda: f"start orders {new_owner.epoch}" in logged_calls())
            stop, start = f"stop orders {owner.epoch}", f"start orders {new_owner.epoch}"
            # The old owner stopped the shard before the new one started it.
            assert logged_calls().index(stop) < logged_calls().index(start)
    # On SIGTERM both scripts stopped every shard and left the namespace.
    actions = [line.split()[0] for line in logged_calls()]
    assert actions.count("start") == actions.count("stop")
    assert await operator.executors("shell") == []


@on_session_loop
async def test_a_shell_executor_that_gets_sigterm_during_a_request_stops_its_shards(
    cluster, create_namespace, tmp_path
):
    operator = await create_namespace("signal", lease_ttl_s=10, heartbeat_interval_s=2)
    await operator.declare_shards("signal", ["orders"])
    log_file = tmp_path / "calls.log"
    programs = {
        "work": f'echo "$1 $2" >> {log_file}',
        # This wrapper precedes the real `curl` in PATH. Once the shard's start has created the log
        # file, it sends SIGTERM to its parent, the executor, before each request.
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


class ScriptedNode:
    """Serves one shell executor, whose program logs each call after it has run the test's code."""

    def __init__(self, folder):
        self.folder = folder
        self.states = {}  # the assignments, by key; all have the epoch 7
        self.lease_s = 600
        self.not_renewed = []
        self.cause = None  # of `incarnation_closed`, for the next heartbeat
        self.poll_body = None  # replaces the assignments
        self.polls = 0
        self.incarnations = set()
        self.acks = []
        self.has_left = False
        self.process = None
        self.stderr = ""

    def calls(self):
        return sorted((self.folder / "calls").read_text().splitlines())

    async def respond(self, request):
        body = {"cursor": "c:1", "lease_ttl_s": self.lease_s}
        match request.path.rpartition("/")[2]:
            case "heartbeat":
                self.incarnations.add((await request.json())["incarnation"])
                if cause := self.cause:
                    self.cause = None
                    problem = {"reason": "incarnation_closed", "cause": cause}
                    return web.json_response(problem, status=409)
                body["not_renewed"] = self.not_renewed
            case "assignments":
                self.polls += 1
                if self.poll_body is not None:
                    return web.Response(text=self.poll_body)
                entries = self.states.items()
                body["assignments"] = [{"key": k, "epoch": 7, "state": s} for k, s in entries]
            case "acks":
                self.acks.append(await request.json())
            case _:
                self.has_left = True
                return web.Response(status=204)
        return web.Response(text=json.dumps(body, ensure_ascii=False))

    async def exit_status(self):
        """Wait until the script and all its descendants have closed their output."""
        _, stderr = await asyncio.wait_for(self.process.communicate(), PATIENCE_S)
        self.stderr = stderr.decode()
        assert not any((self.folder / "tmp").iterdir())
        return self.process.returncode


def accept_keyboard_signals():
    """The tests themselves may have been started with `&`."""
    for number in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)


def only_busybox(folder):
    """Return a PATH like that of Alpine Linux with curl."""
    tools = folder / "bin"
    tools.mkdir()
    (tools / "curl").symlink_to(shutil.which("curl"))
    for name in subprocess.check_output([BUSYBOX, "--list"], text=True).split():
        (tools / name).symlink_to(BUSYBOX)
    return str(tools)


@contextlib.asynccontextmanager
async def run_shell_executor(folder, keys, code="", *, leads_group=True, shell=("sh",), **env):
    node = ScriptedNode(folder)
    node.states = dict.fromkeys(keys, "run")
    (folder / "tmp").mkdir()
    (folder / "calls").touch()
    (folder / "work.sh").write_text(f'{code}\necho "$1 $2" >> calls\n')
    wrapper = () if leads_group else ("sh", "-c", '"$@"; exit $?', "sh")
    async with RawTestServer(node.respond) as server:
        url = str(server.make_url("")).rstrip("/")
        node.process = await asyncio.create_subprocess_exec(
            *(*wrapper, *shell, FOLDER / "executor.sh", url, "t", "a", "sh", "work.sh"),
            cwd=folder,
            env=os.environ | {"TMPDIR": str(folder / "tmp")} | env,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            preexec_fn=accept_keyboard_signals,
            start_new_session=True,
        )
        try:
            yield node
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(node.process.pid, signal.SIGKILL)
            await node.process.communicate()


@pytest.mark.parametrize("body", ["", '{"cursor": "c:1"}'])
async def test_a_response_without_a_set_stops_no_shard_of_a_shell_executor(tmp_path, body):
    async with run_shell_executor(tmp_path, ["k"]) as node:
        await until(node.calls)
        node.poll_body, node.polls = body, 0
        await until(lambda: node.polls >= 3)
        assert node.calls() == ["start k"]


async def test_a_shell_executor_stops_shards_with_any_keys_at_the_same_time(tmp_path):
    keys = ["*", " a b ", "},{", "-n", "$(x)", "caf\u00e9", "key", "1 key"]
    # No stop ends until all have begun.
    code = f"""if [ "$1" = stop ]; then
        echo >> begun; until [ $(wc -l < begun) = {len(keys)} ]; do sleep 0.1; done
    fi"""
    async with run_shell_executor(tmp_path, keys, code) as node:
        await until(lambda: len(node.calls()) == len(keys))
        node.process.terminate()
        assert await node.exit_status() == 0
        assert node.calls() == sorted(f"{call} {key}" for call in ("start", "stop") for key in keys)
        assert node.has_left


async def test_a_shell_executor_repeats_a_failed_start_and_needs_no_warm_up(tmp_path):
    code = "[ -e failed ] || { touch failed; exit 1; }"
    async with run_shell_executor(tmp_path, ["k"], code) as node:
        node.states["next"] = "prepare"
        await until(lambda: node.calls() and node.acks)
        assert node.calls() == ["start k"]
        assert node.acks[0]["prepared"] == [{"key": "next", "epoch": 7}]


async def test_a_shell_executor_kills_a_start_that_hangs_before_it_stops_the_shard(tmp_path):
    code = '[ "$1" = stop ] || { touch begun; sleep 600; }'
    async with run_shell_executor(tmp_path, ["k"], code) as node:
        node.lease_s = 10
        await until((tmp_path / "begun").exists)
        node.states["k"] = "release"
        await until(lambda: node.acks)
        assert node.calls() == ["stop k"]
        node.process.terminate()
        assert await node.exit_status() == 0


@pytest.mark.parametrize(("leads_group", "status"), [(True, -signal.SIGKILL), (False, 1)])
async def test_a_stop_that_hangs_ends_a_shell_executor_after_its_other_shards(
    tmp_path, leads_group, status
):
    code = '[ "$1 $2" != "stop hung" ] || sleep 600'
    if leads_group:
        code += '\n[ "$1" = stop ] || sleep 600 &'  # work that outlives its start
    keys = ["hung", "other"]
    async with run_shell_executor(tmp_path, keys, code, leads_group=leads_group) as node:
        node.lease_s = 10
        await until(lambda: len(node.calls()) == 2)
        node.states["hung"] = "release"
        assert await node.exit_status() == status
        assert node.calls() == ["start hung", "start other", "stop other"]
        assert (node.acks, node.has_left) == ([], False)


async def test_a_shell_executor_stops_only_the_shard_that_is_not_renewed(tmp_path):
    async with run_shell_executor(tmp_path, ["a", "b"]) as node:
        await until(lambda: len(node.calls()) == 2)
        node.not_renewed = ['with "]', "b"]
        await until(lambda: "stop b" in node.calls())
        node.polls = 0
        await until(lambda: node.polls >= 3)
        assert node.calls() == ["start a", "start b", "stop b"]


async def test_a_shell_executor_rejoins_after_an_expiry_and_exits_after_an_eviction(tmp_path):
    async with run_shell_executor(tmp_path, ["k"]) as node:
        await until(node.calls)
        node.cause = "expired"
        await until(lambda: node.calls() == ["start k", "start k", "stop k"])
        node.cause = "evicted"
        assert await node.exit_status() == 1
        assert node.calls().count("stop k") == len(node.incarnations) == 2
        assert node.has_left


# Like most programs, the worker handles a signal only if it did not inherit it as ignored.
SIGNALLED_WORKER = """
    if [ "$1" = start ]; then
        echo $PPID > parent
        "$PYTHON" -c 'import subprocess; subprocess.Popen(["sh", "worker.sh"])'
    else
        kill -s $SIGNAL $(cat pid)
        until [ -e ended ]; do sleep 0.1; done
    fi"""


@needs_shells
@pytest.mark.parametrize(
    ("shell", "has_gnu_env", "name"),
    [
        *itertools.product([("dash",), (BASH,), (BUSYBOX, "sh")], [True], ["INT", "QUIT"]),
        ((BASH,), False, "INT"),
        ((BASH,), False, "QUIT"),
        ((BUSYBOX, "sh"), False, "TERM"),
    ],
    ids=str,
)
async def test_a_shell_executor_can_stop_a_worker_with_a_signal_or_warns(
    tmp_path, shell, has_gnu_env, name
):
    (tmp_path / "worker.sh").write_text(
        'trap "touch ended; exit" $SIGNAL; echo $$ > new; mv new pid; while :; do sleep 0.1; done'
    )
    path = os.environ["PATH"] if has_gnu_env else only_busybox(tmp_path)
    env = {"PATH": path, "PYTHON": sys.executable, "SIGNAL": name}
    async with run_shell_executor(tmp_path, ["k"], SIGNALLED_WORKER, shell=shell, **env) as node:
        await until((tmp_path / "pid").exists)
        node.states["k"] = "release"
        await until(lambda: node.acks)
        node.process.terminate()
        assert await node.exit_status() == 0
        assert node.calls() == ["start k", "stop k"]
        assert int((tmp_path / "parent").read_text()) == node.process.pid
        assert ("ignore SIGINT and SIGQUIT" in node.stderr) == (name == "TERM")


@needs_shells
@pytest.mark.parametrize("shell", [("dash",), (BASH,), (BUSYBOX, "sh")], ids=str)
async def test_a_shell_executor_repeats_a_stop_that_ctrl_c_has_ended(tmp_path, shell):
    code = '[ "$1" = start ] || [ -e begun ] || { : > begun; while :; do sleep 0.1; done; }'
    async with run_shell_executor(tmp_path, ["k"], code, shell=shell) as node:
        await until(node.calls)
        node.states["k"] = "release"
        await until((tmp_path / "begun").exists)
        os.killpg(node.process.pid, signal.SIGINT)
        assert await node.exit_status() == 0
        assert node.calls() == ["start k", "stop k"]


async def test_a_shell_executor_does_not_repeat_a_stop_that_fails_by_itself(tmp_path):
    code = '[ "$1" = start ] || { echo failed >> calls; exit 130; }'
    async with run_shell_executor(tmp_path, ["k"], code) as node:
        await until(node.calls)
        node.process.send_signal(signal.SIGINT)
        assert await node.exit_status() == 0
        assert node.calls() == ["failed", "start k"]


def test_every_example_is_listed_and_says_how_it_is_started():
    package_docstring = (FOLDER / "__init__.py").read_text()
    for path in FOLDER.iterdir():
        # `__init__.py` is the list itself, and the other two are shared code.
        if path.suffix in {".py", ".sh"} and path.stem not in {"__init__", "frontend", "transport"}:
            assert path.stem in package_docstring
            assert "shard_coordinator.examples" in path.read_text() or path.suffix == ".sh"
