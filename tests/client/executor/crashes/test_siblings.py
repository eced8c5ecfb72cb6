"""An executor reports a sibling as exited only if the kernel has released that sibling's lock.

*Siblings* are executors of one namespace on one machine, whatever their names are. Each locks a
file, such as `jobs+e2.lock`, and writes its incarnation into it. `exited_siblings()` returns the
incarnations, by name, in the files that are no longer locked, so that the leader need not wait for
their leases. In these tests, closing a lock stands for the death of its process.

A copy of the file is unlocked even while its process lives. A `MachineLock` therefore also records
the file's inode and the kernel's boot ID, and a record counts only if both still match.
"""

import fcntl
import os
import shutil
import signal
import subprocess
import sys

import pytest

from shard_coordinator import Executor
from shard_coordinator.executor.crashes import name_lock
from shard_coordinator.executor.crashes.name_lock import MachineLock, NameLock
from shard_coordinator.network.transport import Response
from tests.client.fake_coordinator import FakeCoordinator, error_response
from tests.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the kernel's boot ID")

# Holds the lock of e2 as the incarnation "i2", and forks two children. The first outlives the
# script, and must not keep the lock held. The second closes its copy of the lock, which must not
# release it. The script then prints an empty line. It and the first child wait for stdin to close.
LOCK_HOLDER_SCRIPT = """
import multiprocessing, os, sys
from shard_coordinator.executor.crashes.name_lock import MachineLock

def child(has_started):
    has_started.set()
    os.read(stdin, 1)

stdin = os.dup(0)
lock = MachineLock(sys.argv[1], "jobs", "e2")
lock.write("i2")
context = multiprocessing.get_context("fork")
has_started = context.Event()
context.Process(target=child, args=(has_started,)).start()
has_started.wait()
exiting = context.Process(target=lock.close)
exiting.start()
exiting.join()
print(flush=True)
os.read(stdin, 1)
"""


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "locks"


@pytest.fixture
def new_lock(folder):
    """A function that creates an executor's lock. With an incarnation, it also takes the lock."""
    locks = []

    def create(name, incarnation="", namespace="jobs", kind=MachineLock):
        locks.append(kind(folder, namespace, name))
        if incarnation:
            locks[-1].write(incarnation)
        return locks[-1]

    yield create
    for lock in locks:
        lock.close()


def test_a_frozen_process_lives_and_a_killed_one_is_dead_despite_its_children(folder, new_lock):
    command, pipe = [sys.executable, "-c", LOCK_HOLDER_SCRIPT, str(folder)], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as process:
        try:
            assert process.stdout.readline() == b"\n"
            assert new_lock("e1").exited_siblings() == {}
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            assert new_lock("e1").exited_siblings() == {}
        finally:
            process.kill()
            process.wait()
        assert new_lock("e1").exited_siblings() == {"e2": "i2"}


def test_siblings_have_the_same_namespace_and_any_name(new_lock):
    for name in ("web1-0", "web1-1", "web2-0", "blue"):
        new_lock(name, incarnation="dead").close()
    new_lock("web1-2", incarnation="dead", namespace="other").close()
    assert list(new_lock("web1-0").exited_siblings()) == ["blue", "web1-1", "web2-0"]


def test_a_siblings_check_leaves_the_record_for_the_replacement_to_read(new_lock):
    new_lock("e2", incarnation="i2").close()
    assert new_lock("e1").exited_siblings() == new_lock("e3").exited_siblings() == {"e2": "i2"}
    replacement = new_lock("e2")
    assert replacement.take()
    assert replacement.predecessor == "i2"  # the incarnation that the file proves dead


def test_a_replacement_that_starts_during_a_siblings_check_gets_the_lock_afterwards(
    folder, new_lock
):
    new_lock("e2", incarnation="i2").close()
    with (folder / "jobs+e2.lock").open() as check:
        fcntl.flock(check, fcntl.LOCK_SH)  # as `exited_siblings` does
        replacement = new_lock("e2", incarnation="i3")
        assert not replacement.is_held
    replacement.write("i3")  # each write tries to take the lock again
    replacement.close()
    assert new_lock("e1").exited_siblings() == {"e2": "i3"}


@pytest.mark.parametrize("is_copied", [False, True], ids=["deleted", "replaced by a copy"])
def test_a_changed_folder_proves_nothing_until_the_holder_has_a_new_file(
    folder, new_lock, is_copied
):
    holder, moved = new_lock("e2", incarnation="i2"), folder.with_name("moved")
    # e2 lives, but its locked file is no longer at the expected path.
    folder.rename(moved)
    if is_copied:
        shutil.copytree(moved, folder)
    assert new_lock("e1").exited_siblings() == {}
    # Another process named e2 can take the lock at that path, but learns of no dead predecessor.
    same_name = new_lock("e2")
    assert same_name.take()
    assert same_name.predecessor == ""
    same_name.close()

    # The holder notices at its next write, and locks a new file. Neither folder shows it as dead.
    holder.write("i2")
    assert new_lock("e1").exited_siblings() == {}
    assert MachineLock(moved, "jobs", "e1").exited_siblings() == {}
    holder.close()
    assert new_lock("e1").exited_siblings() == {"e2": "i2"}


def test_a_record_from_another_boot_proves_nothing(new_lock, tmp_path, monkeypatch):
    new_lock("e2", incarnation="i2").close()
    (tmp_path / "boot_id").write_text("another")
    monkeypatch.setattr(name_lock, "_BOOT_ID", tmp_path / "boot_id")
    assert new_lock("e1").exited_siblings() == {}


def test_without_a_boot_id_no_record_proves_anything(new_lock, tmp_path, monkeypatch):
    new_lock("e2", incarnation="i2").close()
    monkeypatch.setattr(name_lock, "_BOOT_ID", tmp_path / "missing")
    new_lock("e3", incarnation="i3").close()
    assert new_lock("e1").exited_siblings() == {}


def test_a_live_holder_is_not_reported_when_its_original_file_is_restored(folder, new_lock):
    """The holder has moved on to a new file, but it keeps the original one locked too."""
    holder = new_lock("e2", incarnation="i2")
    path, moved = folder / "jobs+e2.lock", folder / "moved"
    # Back up the record, and move the file away so that the holder creates a new one.
    backup = path.read_bytes()
    path.rename(moved)
    holder.write("i2")
    # Restore the backup into the original file, at the original path.
    moved.write_bytes(backup)
    moved.rename(path)
    assert new_lock("e1").exited_siblings() == {}
    holder.close()
    assert new_lock("e1").exited_siblings() == {"e2": "i2"}


def test_a_record_without_an_inode_and_a_boot_id_proves_nothing(new_lock):
    new_lock("e2", incarnation="i2", kind=NameLock).close()  # records only the incarnation
    assert new_lock("e1").exited_siblings() == {}


def test_a_symlink_a_fifo_and_a_folder_prove_nothing(folder, new_lock):
    new_lock("x", incarnation="i3", namespace="other").close()  # valid, but not of a sibling
    (folder / "jobs+e3.lock").symlink_to("other+x.lock")
    os.mkfifo(folder / "jobs+e4.lock")
    (folder / "jobs+e5.lock").mkdir()
    assert new_lock("e1").exited_siblings() == {}


class ExitReportRecorder(FakeCoordinator):
    """A scripted coordinator that records reports of exits. They get `responses`, and then 204."""

    def __init__(self, *responses, virtual_time=None):
        super().__init__(virtual_time)
        self.responses, self.reports = list(responses), []

    async def request(self, method, url, **options):
        if not url.endswith("&exited=true"):
            return await super().request(method, url, **options)
        self.reports.append(url.rpartition("/")[2].removesuffix("&exited=true"))
        return self.responses.pop(0) if self.responses else Response(204)

    def watching_executor(self, folder):
        """Create the executor "e1", which watches its siblings' locks in this folder."""
        return self.new_executor(lock_dir=folder, watch_siblings=True)


@pytest.mark.parametrize(
    ("responses", "report_count"),
    [
        ([Response(202), error_response(503, "no_leader"), Response(202)], 4),
        ([error_response(422, "invalid")], 1),
        ([error_response(403, "forbidden")], 1),
    ],
    ids=["election", "older node", "limited token"],
)
async def test_a_siblings_exit_is_reported_until_the_leader_completes_or_refuses_it(
    folder, new_lock, virtual_time, responses, report_count
):
    """202 means accepted but not yet done, and an election would forget it. 204 means done."""
    fake = ExitReportRecorder(*responses, virtual_time=virtual_time)
    sibling = new_lock("e2", incarnation="i2")
    async with fake.watching_executor(folder):
        await fake.wait_for_heartbeats(20)
        assert fake.reports == []
        sibling.close()
        await until(lambda: len(fake.reports) >= report_count)
        await fake.wait_for_heartbeats(20)  # time for a surplus report to show
    assert fake.reports == ["e2?incarnation=i2"] * report_count


async def test_an_executor_that_deregistered_leaves_nothing_to_report(folder, new_lock):
    async with ExitReportRecorder().watching_executor(folder):
        assert (folder / "jobs+e1.lock").read_bytes()
    assert new_lock("e2").exited_siblings() == {}


def test_watching_needs_a_folder():
    with pytest.raises(ValueError, match="lock_dir"):
        Executor("http://127.0.0.1:1", namespace="jobs", name="e1", watch_siblings=True)
