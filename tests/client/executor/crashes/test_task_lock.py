"""The default lock of tasks proves an exit only if no child process can still be working."""

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile

import pytest

from coordinator.core.ownership.decisions.membership import REPORT_DELAY_S
from shard_coordinator.executor.crashes.task_lock import TaskLock, take_task_lock
from tests.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the kernel's boot ID")

CRASHING_WORKER = """
import asyncio, ctypes, multiprocessing, os, pathlib, subprocess, sys
from shard_coordinator._support.user_code import child_processes
from shard_coordinator.executor.crashes import descendants
from shard_coordinator.executor.crashes.task_lock import TaskLock

def wait():
    os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)

{before}
lock = TaskLock(pathlib.Path(sys.argv[1]), "jobs", "crashed")
lock.watch_children()
lock.write("i1")
{after}
os._exit(0)
"""


def exits_after_crash(folder, *, before="", after=""):
    script = CRASHING_WORKER.format(before=before, after=after)
    subprocess.run([sys.executable, "-c", script, folder], check=True, timeout=50)
    return TaskLock(folder, "jobs", "other").exited_siblings()


def test_an_exit_is_reported_no_sooner_than_the_leader_assumes():
    earliest_report_s = 0.9 * TaskLock.grace_s  # `SiblingWatcher` subtracts half a check
    assert earliest_report_s > REPORT_DELAY_S


def test_a_crash_is_proven_to_any_name_and_its_file_is_then_deleted(tmp_path):
    after = "with child_processes.kits_own_child(): subprocess.run('true')"
    assert exits_after_crash(tmp_path, after=after) == {"crashed": "i1"}
    TaskLock(tmp_path, "jobs", "other").forget("crashed", "i1")
    assert list(tmp_path.iterdir()) == []


def test_a_subprocess_ends_the_proof(tmp_path):
    assert exits_after_crash(tmp_path, after="subprocess.run('true')") == {}
    assert list(tmp_path.iterdir()) == []


# The worker adopts orphans through a parent of its own, and sees no further ancestors. Processes
# that other tests start would otherwise count as possible descendants.
ISOLATED = """
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
if worker := os.fork():
    while (ended := os.wait())[0] != worker:
        pass
    os._exit(bool(ended[1]))
import time
read_children, line = descendants._children_of, [os.getpid()]
while line[-1]:
    line.append(descendants._stat_field(line[-1], descendants._PARENT))
known = {1: []} | {parent: [child] for child, parent in zip(line, line[1:])}
descendants._children_of = lambda pid: read_children(pid) if pid in line[:2] else known[pid]
reader, writer = os.pipe()

def check():
    asyncio.run(lock.try_restore())
    lock.exited_siblings()

def start_daemon():
    subprocess.run("setsid -f env -i cat", shell=True, stdin=reader, check=True)
"""


@pytest.mark.parametrize(
    "code",
    [
        "import platform; platform.platform(); os.system('true')",
        pytest.param("os.wait() if os.fork() else os._exit(0)", marks=pytest.mark.long),
        pytest.param("try: subprocess.run('/missing')\nexcept OSError: 0", marks=pytest.mark.long),
        pytest.param(
            "with multiprocessing.get_context('fork').Pool(2) as pool: pool.map(os.system, ':')",
            marks=pytest.mark.long,
        ),
        pytest.param(
            "async def run(): await (await asyncio.create_subprocess_exec('true')).wait()\n"
            "import uvloop; uvloop.run(run())",
            marks=pytest.mark.long,
        ),
        pytest.param(
            "start_daemon(); check(); assert lock.notice(); os.close(writer)\n"
            "while lock.notice(): time.sleep(0.01); check()",
            marks=pytest.mark.long,
        ),
    ],
    ids=["uname", "fork", "failed start", "pool", "uvloop", "daemon"],
)
def test_the_proof_returns_once_all_descendants_have_ended(tmp_path, code):
    after = f"{code}\ncheck(); assert not lock.notice()"
    assert exits_after_crash(tmp_path, before=ISOLATED, after=after) == {"crashed": "i1"}


@pytest.mark.long
def test_an_executor_has_a_notice_only_while_its_child_runs(tmp_path):
    script = "import ctypes, os, subprocess\n"
    script += f"from shard_coordinator.executor.crashes import descendants\n{ISOLATED}"
    script += """
import asyncio
from shard_coordinator import Executor, Operator
from tests.client.cluster import InProcessCluster

async def main():
    async def wait_until(*, has_notice):
        while ("crash waits" in str(await operator.holds())) != has_notice:
            await asyncio.sleep(0.05)

    cluster = InProcessCluster(1)
    await cluster.start("jobs")
    executor = Executor(cluster.endpoints, namespace="jobs", name="a")
    executor.task(lambda shard: shard.wait_for_stop())
    async with Operator(cluster.endpoints) as operator, executor, asyncio.timeout(40):
        for _ in range(2):
            with subprocess.Popen("cat", stdin=subprocess.PIPE):
                await wait_until(has_notice=True)
            await wait_until(has_notice=False)
    await cluster.stop()

asyncio.run(main())
"""
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", script], env=environment, check=True, timeout=100)


@pytest.mark.long
@pytest.mark.parametrize(
    "code",
    [
        "start_daemon(); check(); os.system('true')",
        "os.system('true'); check(); child = subprocess.Popen('cat', stdin=reader)",
        "ctypes.CDLL(None).system(b'true'); os.system('true')",
        "subprocess.Popen((check() or 'cat' for _ in [0]), stdin=reader)\nos._exit(0)",
        "descendants._children_of = lambda pid: open('/missing'); os.system('true')",
        "descendants._children_of = lambda pid: []; start_daemon()",
        (
            "descendants.have_all_ended = lambda _: start_daemon() or True; os.system('true')\n"
            "child_processes.has_kits_children.set()"
        ),
    ],
    ids=["daemon", "second", "unseen", "starting", "hidden", "unlisted", "overlapping"],
)
def test_the_proof_stays_away_while_a_descendant_may_run(tmp_path, code):
    after = f"{code}\ncheck(); lock.write('i2')"
    assert exits_after_crash(tmp_path, before=ISOLATED, after=after) == {}


def test_the_last_lock_removes_the_wrappers_but_not_those_of_other_code(tmp_path):
    before = "hooks = lambda: (os.system, subprocess.Popen.__init__); bare = hooks()"
    after = """
second = TaskLock(pathlib.Path(sys.argv[1]), "jobs", "second")
second.watch_children()
os.posix_spawn = other = lambda: None
second.close()
assert not set(hooks()) & set(bare)
lock.close()
assert hooks() == bare and os.posix_spawn is other
"""
    assert exits_after_crash(tmp_path, before=before, after=after) == {"crashed": "i1"}


def test_a_child_from_before_the_executor_ends_the_proof(tmp_path):
    assert exits_after_crash(tmp_path, before="child = subprocess.Popen('true')") == {}


@pytest.mark.long
@pytest.mark.parametrize(
    "code",
    [
        "os.system('true'); lock.write('i2')",
        "os.fork()",
        "multiprocessing.get_context('spawn').Process().start()",
        "import uvloop; uvloop.run(asyncio.create_subprocess_exec('true'))",
        "ctypes.CDLL(None).popen(b'true', b'r'); lock.exited_siblings()",
        "ctypes.CDLL(None).popen(b'exec setsid true', b'r'); wait(); lock.exited_siblings()",
        "ctypes.CDLL(None).system(b'true'); lock.exited_siblings()",
        "import pickle; pickle.loads(pickle.dumps(os.system))('true')",
        "os.posix_spawnp('true', ['true'], {})",
    ],
)
def test_other_ways_to_start_a_child_end_the_proof(tmp_path, code):
    assert exits_after_crash(tmp_path, after=code) == {}


@pytest.mark.long
def test_multiprocessing_ends_the_proof_also_if_it_was_imported_earlier(tmp_path):
    before = "import multiprocessing.popen_spawn_posix"
    after = "multiprocessing.get_context('spawn').Process().start()"
    assert exits_after_crash(tmp_path, before=before, after=after) == {}


def test_a_daemon_of_a_c_library_delays_the_proof_until_it_ends(tmp_path):
    after = "ctypes.CDLL(None).system(b'exec 9<&0; setsid cat <&9 &')"
    command = [sys.executable, "-c", CRASHING_WORKER.format(before="", after=after), tmp_path]
    other = TaskLock(tmp_path, "jobs", "other")
    with subprocess.Popen(command, stdin=subprocess.PIPE) as worker:
        assert worker.wait(timeout=50) == 0
        assert other.exited_siblings() == {}
    asyncio.run(until(lambda: other.exited_siblings() == {"crashed": "i1"}))


def test_a_live_process_that_has_closed_its_descriptors_keeps_the_lock(tmp_path):
    after = "os.closerange(3, 100); print(flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", CRASHING_WORKER.format(before="", after=after), tmp_path]
    other = TaskLock(tmp_path, "jobs", "other")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        assert other.exited_siblings() == {}
    assert other.exited_siblings() == {"crashed": "i1"}


async def test_an_exit_wakes_the_sibling_also_after_the_folder_was_cleaned(tmp_path):
    folder = tmp_path / "private/tasks"
    exiting, sibling = TaskLock(folder, "jobs", "a.1"), TaskLock(folder, "jobs", "a.2")
    exiting.write("i1")
    assert sibling.exited_siblings() == {}
    shutil.rmtree(folder.parent)
    assert not await sibling.wait_for_exit(3600)  # it has to poll
    exiting.write("i1")
    assert folder.parent.stat().st_mode & 0o077 == 0
    asyncio.get_running_loop().call_later(0.01, exiting.close)
    assert await sibling.wait_for_exit(3600)
    assert sibling.exited_siblings() == {"a.1": "i1"}


def test_each_executor_checks_the_names_up_to_the_next_live_one(tmp_path):
    locks = {name: TaskLock(tmp_path, "jobs", name) for name in "abcde"}
    for name, lock in locks.items():
        lock.write(name)
    for name in "ace":
        locks[name].close()
    assert locks["b"].exited_siblings() == {"c": "c"}
    assert locks["d"].exited_siblings() == {"e": "e", "a": "a"}
    for lock in locks.values():
        lock.close()


@pytest.mark.parametrize("had_lock", [True, False])
def test_no_lock_is_taken_that_running_commands_would_not_hold(tmp_path, had_lock):
    lock = TaskLock(tmp_path, "jobs", "a")
    if had_lock:
        lock.write("i1")
        (tmp_path / "jobs+a.lock").unlink()
    lock.share()
    lock.write("i1")
    lock.close()
    assert TaskLock(tmp_path, "jobs", "b").exited_siblings() == {}


def test_an_unusable_folder_is_no_error(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / f"shard-coordinator-{os.geteuid()}").touch()
    assert take_task_lock(["http://node"], "jobs", "a") is None
