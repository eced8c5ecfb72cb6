"""`shardctl run` as real processes, with real `celery beat` and the signals of a machine."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
from itertools import groupby
from pathlib import Path

import pytest

from shard_coordinator import Operator
from tests.system.cluster import NodeProcesses
from tests.system.command_programs import CELERY_APP, lines
from tests.waiting import until

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]

NAMESPACE = "jobs"
POLICY = {"lease_ttl_s": 5.0, "heartbeat_interval_s": 0.5, "initial_hold_s": 0.5}
PATIENCE_S = 60.0
# Each worker sends itself one job, which lasts until a second after the shutdown has begun.
CELERY_WORKER = """
import os, pathlib, time
from celery import Celery, signals

NAME = os.environ["REPLICA"]
app = Celery(broker="memory://")
stopping = pathlib.Path(NAME + ".stopping")

def note(what):
    with open("notes", "a") as notes:
        notes.write(f"{NAME} {what}\\n")

@app.task
def job():
    for _ in range(3000):
        note("works")
        time.sleep(0.1)
        if stopping.exists():
            time.sleep(1)
            return note("done")

signals.worker_ready.connect(lambda **_: job.delay(), weak=False)
signals.worker_shutting_down.connect(lambda **_: stopping.touch(), weak=False)
"""
# Notes its start, and the end of a clean-up that takes some time.
SERVICE = """
trap 'sleep 0.3; echo "$SHARD_KEY stop" >> notes; exit' TERM
sleep 300 &
echo "$SHARD_KEY start" >> notes
wait
"""


class Replicas:
    """Starts `shardctl run` processes, each with its name in REPLICA."""

    def __init__(self, processes, urls, operator):
        self.processes, self.urls, self.operator = processes, urls, operator

    async def start(self, name, *arguments, under=()):
        shardctl = [*under, sys.executable, "-m", "shard_coordinator.cli.main"]
        options = ["--endpoints", ",".join(self.urls), "run", "-n", NAMESPACE, "--name", name]
        return await self.processes.start(
            name, ["/usr/bin/env", f"REPLICA={name}", *shardctl, *options, *arguments]
        )

    async def have_joined(self, *names):
        return set(names) <= {view.executor for view in await self.operator.executors(NAMESPACE)}


@pytest.fixture
async def replicas(tmp_path, processes, monkeypatch):
    async with (
        NodeProcesses(tmp_path, processes, size=1) as nodes,
        Operator(nodes.urls, timeout_s=PATIENCE_S) as operator,
    ):
        await operator.create_namespace(NAMESPACE, policy=POLICY)
        monkeypatch.chdir(tmp_path)
        yield Replicas(processes, nodes.urls, operator)


def with_descendants(pid):
    family = [pid]
    for parent in family:
        for path in Path(f"/proc/{parent}/task").glob("*/children"):
            with contextlib.suppress(OSError):
                family.extend(map(int, path.read_text().split()))
    return family


async def test_celery_beat_runs_once_through_sigterm_sigkill_and_sigstop(replicas, tmp_path):
    pytest.importorskip("celery")
    (tmp_path / "shop.py").write_text(CELERY_APP)
    running = replicas.processes.running

    async def start(name):
        beat = [sys.executable, "-m", "celery", "-A", "shop", "beat", "-s", f"{name}.schedule"]
        await replicas.start(name, "--shard", "beat", "--", *beat)
        await until(lambda: replicas.have_joined(name), PATIENCE_S)

    async def next_owner(previous):
        """Wait until another replica has sent ten tasks in a row."""

        def owner():
            names = [line.split()[0] for line in lines("ticks")[-10:]]
            return len(names) == 10 and len({previous, *names}) == 2 and previous not in names

        await until(owner, PATIENCE_S)
        return lines("ticks")[-1].split()[0]

    await start("first")
    owner = await next_owner(None)
    for signum in (signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP):
        await start(f"spare-{signum.name.lower()}")
        signalled = running[owner]
        signalled.send_signal(signum)
        owner = await next_owner(owner)
        if signum is signal.SIGTERM:
            assert await signalled.wait() == 0

    signalled.send_signal(signal.SIGCONT)
    await until(lambda: replicas.have_joined("spare-sigkill"), PATIENCE_S)
    sent = len(lines("ticks"))
    await until(lambda: len(lines("ticks")) > sent + 20, PATIENCE_S)
    # A second scheduler would have sent a task under an older epoch, or under the same one.
    ticks = [(int(epoch), name) for name, epoch in map(str.split, lines("ticks"))]
    assert ticks == sorted(ticks)
    assert len(set(ticks)) == len({epoch for epoch, _ in ticks}) >= 4


async def test_a_celery_workers_job_survives_a_drain_and_an_exit_but_not_a_freeze(
    replicas, tmp_path
):
    pytest.importorskip("celery")
    (tmp_path / "shop.py").write_text(CELERY_WORKER)
    worker = [sys.executable, "-m", "celery", "-A", "shop", "worker", "-c", "1"]
    running = replicas.processes.running
    for name in "abcd":
        await replicas.start(name, "--shard", "acme", "--stop-timeout", "30", "--", *worker)
        await until(lambda name=name: replicas.have_joined(name), PATIENCE_S)
        if name == "b":
            await replicas.operator.drain_executor(NAMESPACE, "a", reason="deploy")
        elif name == "c":
            running["b"].terminate()
        elif name == "d":
            running["c"].send_signal(signal.SIGSTOP)
        await until(lambda name=name: lines("notes").count(f"{name} works") > 5, PATIENCE_S)
    steps = [line for line, _ in groupby(lines("notes"))]
    running["c"].kill()
    assert steps == ["a works", "a done", "b works", "b done", "c works", "d works"]


async def test_a_crash_needs_no_lease_to_end_but_waits_for_the_supervisor(replicas):
    arguments = ["--shards-from", "echo acme", "--", "sh", "-c", SERVICE]
    first = await replicas.start("first", *arguments)
    await until(lambda: lines("notes"), PATIENCE_S)
    await replicas.operator.change_policy(NAMESPACE, {"lease_ttl_s": 10 * PATIENCE_S})
    await replicas.start("other", *arguments)
    await until(lambda: replicas.have_joined("other"), PATIENCE_S)
    supervisor = with_descendants(first.pid)[1]
    os.kill(supervisor, signal.SIGSTOP)
    try:
        first.kill()
        await asyncio.sleep(2)
        assert lines("notes") == ["acme start"]
    finally:
        os.kill(supervisor, signal.SIGCONT)
    await until(lambda: lines("notes") == ["acme start"] * 2, PATIENCE_S)


async def test_the_options_for_containers(replicas):
    script = "trap 'echo quit >&2; kill $!' QUIT; sleep 300 & printf '1\\n2'; echo > notes; wait"
    options = ["--host=node-7", "--prefix-output", "--stop-signal=sigquit", "--stop-timeout=2m"]
    redirect = ["sh", "-c", 'exec "$@" > out', "sh"]
    process = await replicas.start(
        "a", "--shard=%s é", *options, "sh", "-c", script, under=redirect
    )
    await until(lambda: lines("notes"), PATIENCE_S)
    assert (await replicas.operator.executor(NAMESPACE, "a")).host == "node-7"
    process.send_signal(signal.SIGUSR1)
    await until(lambda: "signal_ignored" in "".join(lines("a.log")), PATIENCE_S)
    process.terminate()
    assert await process.wait() == 0
    assert lines("out") == ["%s é | 1", "%s é | 2"]
    assert "%s é | quit" in lines("a.log")
    assert "stop_timeout_s=120 killed_after_s=35" in "".join(lines("a.log"))


async def test_as_pid_1_it_reaps_orphans_and_stops_cleanly(replicas):
    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if not shutil.which("unshare") or await asyncio.to_thread(subprocess.call, [*unshare, "true"]):
        pytest.skip("cannot create a PID namespace")
    listing = ["--shards-from", "(true &); echo >> reads; echo x", "--shards-interval", "0.1"]
    process = await replicas.start("a", *listing, "sh", "-c", SERVICE, under=unshare)
    await until(lambda: lines("notes") and len(lines("reads")) > 20, PATIENCE_S)
    _, init, *others = with_descendants(process.pid)
    assert len(others) < 15
    os.kill(init, signal.SIGTERM)
    assert await process.wait() == 0
    assert lines("notes") == ["x start", "x stop"]


async def test_a_log_that_nobody_reads_stops_only_the_commands_that_write_to_it(replicas):
    os.mkfifo("pipe")
    redirect = ["sh", "-c", 'exec "$@" 1<>pipe 2>&1', "sh"]
    script = '[ "$SHARD_KEY" = quiet ] || exec yes; echo "$SHARD_EPOCH" >> notes'
    options = ["--shard", "quiet", "--shard", "loud", "--prefix-output"]
    process = await replicas.start("a", *options, "sh", "-c", script, under=redirect)
    await until(lambda: len(lines("notes")) > 7, PATIENCE_S)  # each restart is logged
    assert len(set(lines("notes"))) == 1
    process.terminate()
    assert await process.wait() == 0


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGHUP])
async def test_a_terminals_signal_stops_all_commands_in_order(replicas, signum):
    keys = [f"tenant {number}" for number in range(20)]
    options = [f"--shard={key}" for key in keys]
    process = await replicas.start("a", *options, "--", "sh", "-c", SERVICE)
    await until(lambda: len(lines("notes")) == len(keys), PATIENCE_S)
    os.killpg(process.pid, signum)
    assert await process.wait() == 0
    assert sorted(lines("notes")) == sorted(f"{k} {e}" for k in keys for e in ("start", "stop"))


async def test_sigterm_to_the_whole_control_group_restarts_nothing(replicas):
    script = 'echo "$SHARD_KEY" >> notes; exec sleep 300'
    process = await replicas.start("a", "--shard", "x", "--shard", "y", "sh", "-c", script)
    await until(lambda: len(lines("notes")) == 2, PATIENCE_S)
    for pid in with_descendants(process.pid):  # the main process first, as systemd does
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    assert await process.wait() == 0
    assert sorted(lines("notes")) == ["x", "y"]
    assert not [line for line in lines("a.log") if "ERROR" in line]


async def test_commands_follow_a_list_of_keys(replicas, tmp_path):
    (tmp_path / "keys").write_bytes("\ufeffa\r\n\r\n b \r\nc\nd\né".encode())
    await replicas.start("a", "--shards-from", "cat keys", "--", "sh", "-c", SERVICE)
    await until(lambda: len(lines("notes")) == 5, PATIENCE_S)
    (tmp_path / "keys").unlink()
    await until(lambda: "exited with status 1" in "".join(lines("a.log")), PATIENCE_S)
    (tmp_path / "next").write_text("b\nc\nd\né\nf\n")
    (tmp_path / "next").rename("keys")
    await until(lambda: len(lines("notes")) == 7, PATIENCE_S)
    assert sorted(lines("notes")) == sorted([*(f"{key} start" for key in "abcdéf"), "a stop"])


async def test_a_refused_join_is_explained(replicas):
    process = await replicas.start("a", "-n", "typo", "--", "true")
    assert await process.wait() == 3
    assert "see `shardctl namespace list`" in lines("a.log")[-1]


async def test_only_the_listed_shard_runs_the_command(replicas):
    await replicas.operator.declare_shards(NAMESPACE, ["other"])
    await replicas.start("a", "--shard", "beat", "--", "sh", "-c", SERVICE)

    async def is_only_shard():
        return [view.key async for view in replicas.operator.shards(NAMESPACE)] == ["beat"]

    await until(is_only_shard, PATIENCE_S)
    await until(lambda: lines("notes"), PATIENCE_S)
    assert lines("notes") == ["beat start"]


async def test_an_exit_is_a_failure_only_with_an_error_or_a_daemon(replicas):
    script = "echo $SHARD_KEY >> notes; case $SHARD_KEY in error) exit 3;; daemon) sleep 9 & esac"
    await replicas.start(
        "a", "--shard=clean", "--shard=error", "--shard=daemon", "sh", "-c", script
    )
    await until(lambda: lines("notes").count("clean") >= 4, PATIENCE_S)

    async def error_of(key):
        return (await replicas.operator.shard(NAMESPACE, key)).last_error

    assert "status 3" in str(await until(lambda: error_of("error"), PATIENCE_S))
    assert "foreground" in str(await until(lambda: error_of("daemon"), PATIENCE_S))
    assert not await error_of("clean")
    assert "Traceback" not in "".join(lines("a.log"))


async def test_the_cpu_of_a_command_is_its_shards_load(replicas):
    script = 'if [ "$SHARD_KEY" = busy ]; then while :; do :; done; fi; exec sleep 300'
    await replicas.start("a", "--shard", "busy", "--shard", "idle", "--", "sh", "-c", script)
    await until(lambda: replicas.have_joined("a"), PATIENCE_S)

    async def has_loads():
        loads = {view.key: view.load async for view in replicas.operator.shards(NAMESPACE)}
        busy, idle = loads.get("busy"), loads.get("idle")
        return busy is not None and idle is not None and idle < 0.02 < busy < 1.5

    await until(has_loads, PATIENCE_S)
