"""The default lock of tasks proves an exit only if no child process can still be working."""

import os
import subprocess
import sys
import tempfile

import pytest

from shard_coordinator.executor.session.task_lock import TaskLock, take_task_lock

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the kernel's boot ID")

CRASHING_WORKER = """
import asyncio, ctypes, multiprocessing, os, pathlib, subprocess, sys
from shard_coordinator._support.user_code import child_processes
from shard_coordinator.executor.session.task_lock import TaskLock

{before}
lock = TaskLock(pathlib.Path(sys.argv[1]), "jobs", "crashed")
child_processes.watch(lock)
lock.write("i1")
{after}
os._exit(0)
"""


def exits_after_crash(folder, *, before="", after=""):
    script = CRASHING_WORKER.format(before=before, after=after)
    subprocess.run([sys.executable, "-c", script, folder], check=True, timeout=50)
    return TaskLock(folder, "jobs", "other").exited_siblings()


def test_a_crash_is_proven_to_any_name_and_its_file_is_then_deleted(tmp_path):
    after = "with child_processes.kits_own_child(): subprocess.run('true')"
    assert exits_after_crash(tmp_path, after=after) == {"crashed": "i1"}
    TaskLock(tmp_path, "jobs", "other").forget("crashed", "i1")
    assert list(tmp_path.iterdir()) == []


def test_a_subprocess_ends_the_proof(tmp_path):
    assert exits_after_crash(tmp_path, after="subprocess.run('true')") == {}
    assert list(tmp_path.iterdir()) == []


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
    ],
)
def test_other_ways_to_start_a_child_end_the_proof(tmp_path, code):
    assert exits_after_crash(tmp_path, after=code) == {}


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


def test_a_deleted_file_is_not_replaced_while_commands_hold_the_old_one(tmp_path):
    lock = TaskLock(tmp_path, "jobs", "a")
    lock.write("i1")
    lock.share()
    (tmp_path / "jobs+a.lock").unlink()
    lock.write("i1")
    lock.close()
    assert TaskLock(tmp_path, "jobs", "b").exited_siblings() == {}


def test_an_unusable_folder_is_no_error(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / f"shard-coordinator-{os.geteuid()}").touch()
    assert take_task_lock(["http://node"], "jobs", "a") is None
