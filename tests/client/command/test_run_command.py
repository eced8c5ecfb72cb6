"""`run_command` with real processes, and a lease that the test controls."""

import asyncio
import contextlib
import fcntl
import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from shard_coordinator import Executor, LeaseLost, blocking
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.command import runner
from shard_coordinator.command.runner import run_command
from shard_coordinator.testing import LoneShard
from tests.client.command import holder
from tests.client.command.holder import held_shard
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

# Each script ends by itself, and writes the supervisor's ID and then those of its processes.
SLEEPS = "echo $PPID $$ > pids; exec sleep 100"
IGNORES_SIGTERM = "trap '' TERM; sleep 100 & echo $PPID $$ $! > pids; wait"
LEAVES_THE_GROUP = (
    "trap '' TERM; (setsid sleep 100 & echo $! > daemon); echo $PPID $$ $(cat daemon) > pids;"
    " exec sleep 100"
)


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def words(name):
    path = Path(name)
    return path.read_text().split() if path.exists() else []


async def started():
    """Return the IDs of the supervisor and of the command's processes."""
    supervisor, *pids = map(int, await until(lambda: words("pids")))
    return supervisor, pids


def alive(pids):
    found = []
    for pid in pids:
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z":
                found.append(pid)
    return found


def start(shard, script, **options):
    return asyncio.create_task(run_command(shard, ["sh", "-c", script], **options))


async def test_the_key_reaches_the_command_as_text():
    shard, _ = held_shard(key="a b;$(c)'é")
    with Path("out").open("w") as out:  # noqa: ASYNC230
        script = 'echo "$SHARD_NAMESPACE|$SHARD_KEY|$SHARD_EPOCH|$OWN"'
        await start(shard, script, stdout=out, env={"OWN": "x", "PATH": os.environ["PATH"]})
    assert " ".join(words("out")) == "jobs|a b;$(c)'é|5|x"


@pytest.mark.parametrize(("script", "code"), [("exit 3", 3), ("kill -9 $$", -9)])
async def test_a_failure_is_raised(script, code):
    with pytest.raises(subprocess.CalledProcessError) as raised:
        await start(held_shard()[0], script)
    assert raised.value.returncode == code
    assert str(raised.value).startswith("exit status 3" if code > 0 else "signal 9")
    assert script in raised.value.cmd
    assert script not in f"{raised.value} {raised.value!r}"


@pytest.mark.parametrize(
    ("command", "options", "error", "text"),
    [
        (["no-such-program"], {}, FileNotFoundError, "no-such-program"),
        (["/dev/null"], {}, PermissionError, "/dev/null"),
        (["true"], {"cwd": "missing"}, FileNotFoundError, "missing"),
        ("celery beat", {}, ValueError, "must be a list"),
        ([], {}, ValueError, "must be a list"),
        (["true"], {"stdout": subprocess.PIPE}, ValueError, "open file"),
        (["true"], {"stop_timeout_s": 0}, ValueError, "stop_timeout_s"),
    ],
)
async def test_a_command_that_cannot_start_leaks_no_file(command, options, error, text):
    before = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
    with pytest.raises(error, match=text):
        await run_command(held_shard()[0], command, **options)
    assert len(os.listdir("/proc/self/fd")) <= before  # noqa: PTH208


async def test_nothing_starts_for_a_shard_that_is_not_owned():
    shard, state = held_shard()
    state.is_granted = False
    with pytest.raises(LeaseLost):
        await start(shard, SLEEPS)


async def test_the_command_inherits_no_ignored_signal_and_no_file():
    script = "grep -E 'SigIgn|SigBlk' /proc/self/status > signals; exec ls /proc/self/fd > files"
    await start(held_shard()[0], script)
    masks = [int(mask, 16) for mask in words("signals")[1::2]]
    handled = sum(1 << (signum - 1) for signum in (signal.SIGINT, signal.SIGPIPE, signal.SIGTERM))
    assert [mask & handled for mask in masks] == [0, 0]
    assert words("files") == ["0", "1", "2", "3"]  # 3 is the folder that `ls` reads


@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_a_stop_waits_for_the_commands_own_clean_up(is_cancelled):
    shard, state = held_shard()
    script = "trap 'sleep 0.3; echo done > saved; exit 143' TERM; " + "sleep 100 & "
    task = start(shard, script + "echo $PPID $$ $! > pids; wait")
    supervisor, pids = await started()
    if is_cancelled:
        task.cancel()
    else:
        state.is_granted = False
    await asyncio.wait([task])
    assert task.cancelled() if is_cancelled else isinstance(task.exception(), LeaseLost)
    assert words("saved") == ["done"]
    assert not alive([supervisor, *pids])


# Notes each SIGTERM, and ends some time after the first, or after its parent has asked in a file.
CHILD = """
trap 'echo signal >> log; touch asked' TERM
echo $PPID $$ > pids
for _ in $(seq 1000); do [ -e asked ] || sleep 0.1; done
sleep 1.5; echo done >> log
"""
PARENT = """
import pathlib, signal, subprocess, sys
signal.signal(signal.SIGTERM, lambda *_: pathlib.Path(sys.argv[1]).touch())
subprocess.run(["sh", "child"])
"""


@pytest.mark.parametrize(
    ("script", "timeout_s", "signals"),
    [
        pytest.param("exec $PYTHON parent asked", 100, 0, id="pool"),  # like a Celery worker
        ("$PYTHON parent asked; true", 100, 0),  # below a shell that dies
        ("trap 'sleep 0.2; kill $!; wait' TERM; sh child & wait", 100, 1),
        ("sh child; true", 100, 1),
        ("trap true TERM; sh child; true", 8, 1),
        ("trap wait TERM; sh child & wait", 8, 1),
        ("exec $PYTHON parent ignored", 8, 1),  # ends after its parent's timeout
    ],
)
async def test_a_child_is_signalled_only_if_its_parent_does_not_end_it(script, timeout_s, signals):
    Path("child").write_text(CHILD)  # noqa: ASYNC240
    Path("parent").write_text(PARENT)  # noqa: ASYNC240
    environment = {**os.environ, "PYTHON": sys.executable}
    task = start(held_shard()[0], script, stop_timeout_s=timeout_s, env=environment)
    await started()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert words("log") == ["signal"] * signals + ["done"]


@pytest.mark.parametrize("turns", range(1, 5))
async def test_a_cancellation_during_the_start_leaves_no_process(turns):
    task = start(held_shard()[0], SLEEPS)
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert not alive(words("pids"))


@pytest.mark.parametrize("script", [IGNORES_SIGTERM, LEAVES_THE_GROUP])
async def test_processes_that_ignore_sigterm_are_killed_and_the_stop_fails(script):
    task = start(held_shard()[0], script, stop_timeout_s=0.3)
    _, pids = await started()
    task.cancel()
    with pytest.raises(subprocess.TimeoutExpired, match=r"0\.3 seconds"):
        await task
    assert not alive(pids)


async def test_a_second_cancellation_kills_at_once():
    task = start(held_shard()[0], IGNORES_SIGTERM, stop_timeout_s=500)
    _, pids = await started()
    for _ in range(2):
        task.cancel()
        await asyncio.sleep(0.05)
    await until(task.done)
    assert task.cancelled()
    await until(lambda: not alive(pids))


async def test_what_an_exited_command_leaves_behind_is_ended():
    script = "trap '' TERM; setsid sleep 100 & echo $PPID $! > pids"
    async with asyncio.timeout(50):
        await start(held_shard()[0], script, stop_timeout_s=0.3)
    assert not alive((await started())[1])


async def test_a_higher_epoch_restarts_the_command_after_the_old_one_has_ended(monkeypatch, caplog):
    monkeypatch.setattr(runner, "MOVE_WAIT_S", 0.01)
    monkeypatch.setattr(runner, "STOP_TIMEOUT_S", 0.01)
    shard, state = held_shard()
    script = "trap 'sleep 1; echo end >> log; exit' TERM; sleep 100 & echo $SHARD_EPOCH >> log"
    task = start(shard, script + "; wait")
    await until(lambda: words("log"))
    state.epoch = 9
    await until(lambda: len(words("log")) == 3 or task.done())
    assert (words("log"), "command_still_stopping" in caplog.text) == (["5", "end", "9"], True)
    task.cancel()
    await asyncio.wait([task])


async def test_the_cpu_of_grandchildren_is_the_load():
    shard, _ = held_shard()
    loads = []
    burn = f"{sys.executable} -S -c 'import time\nwhile time.process_time() < 0.3: pass\n%s'"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(shard), "add_load", lambda _, amount: loads.append(amount))
        task = start(shard, f"{burn % ''}; ({burn % 'time.sleep(100)'} &); sleep 100")
        await until(lambda: sum(loads) >= 0.55)  # one has ended, and one still runs
        task.cancel()
        await asyncio.wait([task])
    assert sum(loads) < 0.9


async def test_a_continued_lease_keeps_the_command_until_a_node_ends_it():
    shard, state = held_shard()
    task = start(shard, IGNORES_SIGTERM)
    _, pids = await started()
    state.lease.renew(lease_now_s() - 2.7, 3.0, 0.5)
    state.lease.go_on(lease_now_s() - 1.0)
    await asyncio.sleep(4.0)
    assert shard.lease_left_s == 0.0
    assert alive(pids) == pids
    state.lease.end()
    with pytest.raises(LeaseLost):
        await task
    await until(lambda: not alive(pids))


async def test_a_signal_to_the_supervisor_alone_changes_nothing():
    task = start(held_shard()[0], SLEEPS)
    supervisor, pids = await started()
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        os.kill(supervisor, signum)
    await asyncio.sleep(0.3)
    assert alive(pids) == pids
    task.cancel()
    await asyncio.wait([task])


async def test_a_killed_supervisor_is_a_failure_of_the_command():
    task = start(held_shard()[0], IGNORES_SIGTERM)
    supervisor, pids = await started()
    os.kill(supervisor, signal.SIGKILL)
    with pytest.raises(ChildProcessError, match="supervisor of 'sh'"):
        await task
    await until(lambda: not alive(pids))


async def test_a_frozen_supervisor_does_not_hold_up_a_stop(monkeypatch):
    shard, loads = held_shard()[0], []
    monkeypatch.setattr(type(shard), "add_load", lambda _, amount: loads.append(amount))
    task = start(shard, SLEEPS, stop_timeout_s=0.2)
    await until(lambda: loads)  # the supervisor has reported the start
    supervisor, pids = await started()
    os.kill(supervisor, signal.SIGSTOP)
    task.cancel()
    await until(task.done)
    assert isinstance(task.exception(), subprocess.TimeoutExpired)
    await until(lambda: not alive(pids))


KILL, STOP = signal.SIGKILL, signal.SIGSTOP
# Writes the time of its work, so a slow test cannot mistake its own delay for the command's.
WORKS = "trap '' TERM; timeout 100 sh -c 'while sleep 0.02; do date +%s.%N >> work; done' &"


@pytest.mark.parametrize(
    ("to_executor", "to_supervisor", "lease_s", "forks"),
    [
        # A dead process ends the command at once, so these leases outlast the test.
        (KILL, None, 600, "no"),
        (KILL, None, 600, "forks"),
        (KILL, KILL, 600, "no"),
        (KILL, STOP, 600, "no"),
        (STOP, KILL, 600, "no"),
        (STOP, None, 10, "no"),
        (STOP, STOP, 10, "no"),
    ],
)
async def test_the_command_ends_before_the_lease(to_executor, to_supervisor, lease_s, forks):
    # `timeout` leaves the process group, where only a working supervisor finds it.
    works = WORKS if to_supervisor is None else WORKS.replace("timeout", "timeout --foreground")
    script = works + " echo $PPID $$ $! > pids; wait"
    lock = os.open("test.lock", os.O_CREAT)  # a forked child of the executor waits for it
    fcntl.flock(lock, fcntl.LOCK_EX)
    with Path("leases").open("w") as leases:  # noqa: ASYNC230
        arguments = [holder.__file__, str(lease_s), forks, "sh", "-c", script]
        executor = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=leases)
    try:
        supervisor, pids = await started()
        await until(lambda: words("work") and words("leases"))
        executor.send_signal(STOP)  # so that neither reacts to the other's signal
        if to_supervisor is not None:
            os.kill(supervisor, to_supervisor)
        executor.send_signal(to_executor)
        await until(lambda: not alive(pids))
        assert float(words("work")[-1]) < float(words("leases")[-1])
    finally:
        os.close(lock)
        with contextlib.suppress(ProcessLookupError):
            executor.kill()
        await executor.wait()
    if to_supervisor == STOP and alive([supervisor]):
        os.kill(supervisor, KILL)


@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.parametrize("is_in_thread", [False, True])
@pytest.mark.parametrize("stops_itself", [False, True])
async def test_a_tasks_command_ends_with_its_shard(
    cluster, operator, namespace, is_in_thread, stops_itself
):
    command = ["sh", "-c", SLEEPS]
    executor = Executor(cluster.endpoints, namespace=namespace, name="a")
    run = blocking.run_command if is_in_thread else run_command
    executor.task(
        partial(run, command=command, ends_when_wanted=stops_itself), stops_itself=stops_itself
    )
    async with executor:
        await operator.declare_shards(namespace, ["acme"])
        _, pids = await started()
        await operator.retire_shard(namespace, "acme")
        await until(lambda: not executor.running())
        assert not alive(pids)
    assert "stop_failed" not in {event.kind for event in (await operator.events(namespace)).events}


@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.parametrize("how", ["in_block", "checks_for_stop", "plain"])
async def test_the_request_lets_a_messages_command_finish(cluster, operator, namespace, how):
    script = "echo $PPID $$ > pids; timeout 60 sh -c 'until [ -e asked ]; do sleep 0.1; done'"
    script += "; sleep 1; echo done > out"
    executor = Executor(cluster.endpoints, namespace=namespace, name="a")

    @executor.task(stops_itself=True)
    async def run(shard):
        if how == "plain":
            await start(shard, script)
        if how == "in_block":
            with shard.in_use():
                await start(shard, script)
        while not shard.is_wanted_elsewhere:
            await start(shard, script)

    async with executor:
        await operator.declare_shards(namespace, ["acme"])
        await started()
        scope = executor.owned("acme").activity.scope
        await operator.retire_shard(namespace, "acme")
        await until(lambda: scope.is_ending)
        Path("asked").touch()  # noqa: ASYNC240
    assert words("out") == ["done"]


async def test_a_lone_shards_request_ends_its_command():
    command = start(shard := LoneShard("acme"), SLEEPS, ends_when_wanted=True)
    _, pids = await started()
    shard.request_stop()
    with pytest.raises(LeaseLost, match="asked to return"):
        await command
    assert not alive(pids)
