"""`NameLock` reports a predecessor as dead only if it is, and uses its lock file safely.

An executor with `lock_dir` holds a file lock for its name, and writes its incarnation into the
file. The next process that gets the lock reads it as `predecessor`, which is "" if nothing is
proven. It sends this *proof of death* when it joins, and need not wait for the old lease to expire.

`take()` tries to acquire the lock without waiting. `write(incarnation)` is called once the executor
has joined. It tries to take the lock too, and writes nothing without it. `close()` releases the
lock, as the death of the process would.
"""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import zlib

import pytest

from shard_coordinator.executor.crashes.name_lock import NameLock
from tests.client.assignments import to_run
from tests.client.fake_coordinator import FakeCoordinator, error_response
from tests.waiting import until

# Takes the lock in the given folder as the incarnation "i1", prints its children's PIDs and sleeps.
# With "--with-children" it first starts a forked child and a subprocess.
LOCK_HOLDER_SCRIPT = """
import os, subprocess, sys, time
from shard_coordinator.executor.crashes.name_lock import NameLock

lock = NameLock(sys.argv[1], "jobs", "e1")
assert lock.take()
assert lock.predecessor == ""
lock.write("i1")
child_pids = []
if "--with-children" in sys.argv:
    read_end, write_end = os.pipe()
    forked_pid = os.fork()
    if forked_pid == 0:
        os.write(write_end, b"!")
        time.sleep(20)
        os._exit(0)
    os.read(read_end, 1)  # the child closes its copy of the lock when it first runs
    child_pids = [forked_pid, subprocess.Popen(["sleep", "20"], close_fds=False).pid]
print(child_pids, flush=True)
time.sleep(20)
"""
LOCK_FILE = "jobs+e1.lock"  # of the executor "e1" in the namespace "jobs"


def start_holder(folder, *options):
    """Start the script, and return its process and its children's PIDs once it holds the lock."""
    command = [sys.executable, "-c", LOCK_HOLDER_SCRIPT, str(folder), *options]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    return process, json.loads(process.stdout.readline())


def kill(process):
    process.kill()
    process.wait()
    process.stdout.close()


def new_lock(folder, name="e1"):
    return NameLock(folder, "jobs", name)


def held_lock(folder, incarnation):
    """Return the lock of a live process that has joined as this incarnation."""
    lock = new_lock(folder)
    assert lock.take()
    lock.write(incarnation)
    return lock


def read_predecessor(folder):
    """Take the lock as the next process would, and return the incarnation that it proves dead."""
    with contextlib.closing(new_lock(folder)) as lock:
        assert lock.take()
        return lock.predecessor


def test_the_next_holder_learns_the_killed_incarnation(tmp_path):
    process, _ = start_holder(tmp_path)
    name_lock = new_lock(tmp_path)
    assert not name_lock.take()
    assert name_lock.predecessor == ""
    os.kill(process.pid, signal.SIGSTOP)  # a paused process is not dead
    assert not name_lock.take()
    kill(process)
    assert name_lock.take()
    assert name_lock.predecessor == "i1"
    name_lock.close()


@pytest.mark.heavy
def test_children_of_a_dead_process_do_not_hold_its_lock(tmp_path):
    process, child_pids = start_holder(tmp_path, "--with-children")
    try:
        assert len(child_pids) == 2
        # The children have closed their copies of the lock, and the parent still holds it.
        assert not new_lock(tmp_path).take()
        kill(process)
        for pid in child_pids:
            os.kill(pid, 0)  # signal 0 raises if the child has exited
        assert read_predecessor(tmp_path) == "i1"
    finally:
        for pid in child_pids:
            os.kill(pid, signal.SIGKILL)


def test_each_name_and_namespace_has_its_own_lock(tmp_path):
    locks = [
        NameLock(tmp_path, namespace, name)
        # The first two would collide if namespace and name were joined with "-".
        for namespace, name in (("a", "b-c"), ("a-b", "c"), ("a", "x:1@h"), ("b", "b-c"))
    ]
    assert all(lock.take() for lock in locks)
    for name_lock in locks:
        name_lock.close()


def test_the_longest_names_fit_a_file_system(tmp_path):
    name_lock = NameLock(tmp_path, "n" * 63, "e" * 128)
    assert name_lock.take()
    name_lock.close()


def test_processes_that_die_before_they_join_leave_the_old_incarnation_in_the_file(tmp_path):
    held_lock(tmp_path, "i1").close()
    assert read_predecessor(tmp_path) == "i1"
    assert read_predecessor(tmp_path) == "i1"


def test_joining_clears_the_predecessor(tmp_path):
    held_lock(tmp_path, "i1").close()
    with contextlib.closing(held_lock(tmp_path, "i2")) as lock:
        assert lock.predecessor == ""


def test_a_short_incarnation_replaces_the_longest_one_completely(tmp_path):
    with contextlib.closing(held_lock(tmp_path, "i" * 64)) as lock:
        lock.write("i3")
    assert read_predecessor(tmp_path) == "i3"


def test_a_lock_acquired_after_joining_proves_only_its_own_death(tmp_path):
    previous, current = held_lock(tmp_path, "i1"), new_lock(tmp_path)
    # `current` joins while `previous` holds the lock, so this write does nothing.
    current.write("i2")
    assert not current.is_held
    previous.close()
    # Now the write takes the lock. `current` has joined already, so it keeps no predecessor.
    current.write("i2")
    assert current.is_held
    assert current.predecessor == ""
    current.close()
    assert read_predecessor(tmp_path) == "i2"


def lock_record(name):
    """The file's content: the incarnation padded to 64 bytes, its CRC-32, and a newline."""
    return b"%-64s%08x\n" % (name, zlib.crc32(name))


INVALID_CONTENTS = {
    "empty": b"",
    "truncated": lock_record(b"i1")[:-1],
    "extra byte": lock_record(b"i1") + b"x",
    "wrong checksum": lock_record(b"i1").replace(b"i1", b"i2"),
    "two names": lock_record(b"i1\ni2"),
    "not ASCII": lock_record("ü".encode()),
    "random bytes": os.urandom(1 << 16),
}


@pytest.mark.parametrize("content", INVALID_CONTENTS.values(), ids=INVALID_CONTENTS)
def test_content_not_written_by_a_holder_is_no_proof_of_death(tmp_path, content):
    (tmp_path / LOCK_FILE).write_bytes(content)
    name_lock = new_lock(tmp_path)
    assert name_lock.take()
    assert name_lock.predecessor == ""
    # The new holder still writes a valid record over the start of the file.
    name_lock.write("i2")
    name_lock.close()
    assert (tmp_path / LOCK_FILE).read_bytes().startswith(lock_record(b"i2"))


def test_a_valid_record_at_the_start_of_a_longer_file_is_no_proof_of_death(tmp_path):
    (tmp_path / LOCK_FILE).write_bytes(b"x" * 200)
    assert read_predecessor(tmp_path) == ""
    # A holder overwrites only the start of the file, so the rest of the 200 bytes remains.
    held_lock(tmp_path, "i2").close()
    assert read_predecessor(tmp_path) == ""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_another_users_file_is_rejected(tmp_path):
    path = tmp_path / LOCK_FILE
    path.write_bytes(lock_record(b"i1"))
    os.chown(path, uid=1, gid=1)
    with pytest.raises(PermissionError, match=r"own.*jobs\+e1\.lock"):
        new_lock(tmp_path).take()


def test_a_non_regular_file_is_rejected(tmp_path):
    (tmp_path / "elsewhere").touch()
    (tmp_path / "jobs+link.lock").symlink_to(tmp_path / "elsewhere")
    os.mkfifo(tmp_path / "jobs+pipe.lock")
    for name in ("link", "pipe"):
        with pytest.raises(OSError, match=name):
            new_lock(tmp_path, name).take()


def test_the_lock_folder_is_created_private_to_the_user(tmp_path):
    name_lock = new_lock(tmp_path / "run" / "locks")
    assert name_lock.take()
    assert (tmp_path / "run" / "locks").stat().st_mode & 0o077 == 0
    name_lock.close()


def test_a_closed_descriptor_is_never_written_to(tmp_path):
    """Other code closes the lock's descriptor, and an unrelated file gets the same number."""
    name_lock = new_lock(tmp_path)
    name_lock.take()
    os.close(name_lock._file)
    other = os.open(tmp_path / "other", os.O_RDWR | os.O_CREAT)
    try:
        assert other == name_lock._file  # the number was reused
        name_lock.write("i1")
        name_lock.close()
        assert (tmp_path / "other").read_bytes() == b""
        os.fstat(other)  # raises if `close` closed it
    finally:
        os.close(other)


# With an executor. `fake` is a scripted coordinator that records `heartbeats`. They get
# `heartbeat_override` while that is set. The proof of death is their field "predecessor_dead".


@pytest.fixture
async def fake():
    return FakeCoordinator()


async def test_the_proof_of_death_is_sent_until_the_executor_has_joined(fake, tmp_path):
    held_lock(tmp_path, "i0").close()
    fake.heartbeat_override = error_response(503, "no_leader")
    executor = fake.new_executor(lock_dir=tmp_path)
    entering = asyncio.create_task(executor.__aenter__())
    await until(lambda: len(fake.heartbeats) >= 2)
    fake.heartbeat_override = None
    await entering
    await fake.wait_for_heartbeats(2)  # further ones, sent after the join
    await executor.__aexit__(None, None, None)
    proofs = [heartbeat.get("predecessor_dead") for heartbeat in fake.heartbeats]
    joining_count = proofs.index(None)  # heartbeats up to and including the first success
    assert joining_count >= 2
    assert set(proofs[:joining_count]) == {"i0"}
    assert set(proofs[joining_count:]) == {None}
    assert read_predecessor(tmp_path) == executor.incarnation


async def test_a_held_lock_does_not_block_joining(fake, tmp_path):
    previous = held_lock(tmp_path, "i0")
    async with fake.new_executor(lock_dir=tmp_path) as executor:
        assert all("predecessor_dead" not in heartbeat for heartbeat in fake.heartbeats)
        previous.close()
        name_lock = executor._components.lock
        # The executor takes the freed lock later, so that its own successor gets a proof.
        await until(lambda: name_lock.is_held)
        assert all("predecessor_dead" not in heartbeat for heartbeat in fake.heartbeats)
    assert read_predecessor(tmp_path) == executor.incarnation


async def test_a_predecessor_that_dies_during_the_join_is_proven_dead(fake, tmp_path):
    previous = held_lock(tmp_path, "i0")
    fake.heartbeat_override = error_response(503, "no_leader")
    executor = fake.new_executor(lock_dir=tmp_path)
    entering = asyncio.create_task(executor.__aenter__())
    await until(lambda: len(fake.heartbeats) >= 2)
    previous.close()
    await until(lambda: fake.heartbeats[-1].get("predecessor_dead") == "i0")
    fake.heartbeat_override = None
    await entering
    await executor.__aexit__(None, None, None)


async def test_the_lock_records_the_rejoined_incarnation(fake, tmp_path):
    async with fake.new_executor(lock_dir=tmp_path) as executor:
        first = executor.incarnation
        fake.heartbeat_override = error_response(409, "incarnation_closed", cause="expired")
        await until(lambda: executor.incarnation != first)
        fake.heartbeat_override = None
        await fake.wait_for_heartbeats(3)  # by then, the new incarnation has joined
        current = executor.incarnation
    assert read_predecessor(tmp_path) == current


async def test_an_unusable_folder_raises_immediately(fake, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="file"):
        async with fake.new_executor(lock_dir=tmp_path / "file"):
            pytest.fail("entered")
    assert fake.heartbeats == []


async def test_the_lock_is_kept_while_shards_still_run(fake, tmp_path):
    fake.assign(a=to_run(epoch=5))  # gives the executor the shard "a"
    # The stop hangs, so the executor exits after its timeout of 0.2 s with the stop running.
    stop_may_end = threading.Event()
    executor = fake.new_executor(
        lock_dir=tmp_path, on_stop=lambda _: stop_may_end.wait(60), leave_timeout_s=0.2
    )
    async with executor:
        await until(executor.running)
    successor = new_lock(tmp_path)
    assert not successor.take()  # the stop's thread is still running
    stop_may_end.set()
    executor._components.lock.close()
