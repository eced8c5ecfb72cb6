"""`NameLock` reports a predecessor as dead only if it is.

An executor with `lock_dir` holds a file lock for its name, and writes its incarnation into the
file. The next process that gets the lock reads it as `predecessor`, which is "" if nothing is
proven. It sends this *proof of death* when it joins, and need not wait for the old lease to expire.

`take()` tries to acquire the lock without waiting. `write(incarnation)` records an incarnation that
the coordinator has acknowledged: it first tries to take the lock, and writes nothing without it. It
also clears `predecessor`, which a joined executor no longer needs. `close()` releases the lock, as
the death of the process would.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
import zlib

import pytest

from shard_coordinator.executor.name_lock import NameLock
from tests.client.fake_coordinator import FakeCoordinator, error_response
from tests.waiting import until

# Arguments: the folder, the incarnation, and optionally "children", which also starts one forked
# child and one subprocess.
LOCK_HOLDER_SCRIPT = """
import os, subprocess, sys, time
from shard_coordinator.executor.name_lock import NameLock

lock = NameLock(sys.argv[1], "jobs", "e1")
held = lock.take()
lock.write(sys.argv[2])
children = []
if "children" in sys.argv:
    read_end, write_end = os.pipe()
    children.append(os.fork())
    if children[0] == 0:
        os.write(write_end, b"!")
        time.sleep(20)
        os._exit(0)
    os.read(read_end, 1)  # the child closes its copy when it first runs, which may be late
    started = subprocess.Popen(["sleep", "20"], close_fds=False)
    children.append(started.pid)
print(held, lock.predecessor, *children, flush=True)
time.sleep(20)
"""


def start_holder(folder, incarnation, *options):
    """Start a process that takes the lock, records `incarnation` and exits after 20 s.

    Returns the process and the words that it prints: whether it holds the lock, its predecessor if
    there is one, and the PIDs of its children.
    """
    process = subprocess.Popen(
        [sys.executable, "-c", LOCK_HOLDER_SCRIPT, str(folder), incarnation, *options],
        stdout=subprocess.PIPE,
        text=True,
    )
    return process, process.stdout.readline().split()


def kill(process):
    process.kill()
    process.wait()
    process.stdout.close()


def new_lock(folder, name="e1"):
    return NameLock(folder, "jobs", name)


def test_the_next_holder_learns_the_killed_incarnation(tmp_path):
    process, output = start_holder(tmp_path, "i1")
    assert output == ["True"]  # it holds the lock, and has no predecessor
    name_lock = new_lock(tmp_path)
    assert not name_lock.take()
    assert name_lock.predecessor == ""
    os.kill(process.pid, signal.SIGSTOP)  # a paused process is not dead
    assert not name_lock.take()
    kill(process)
    assert name_lock.take()
    assert name_lock.predecessor == "i1"
    name_lock.close()


def test_children_of_a_dead_process_do_not_hold_its_lock(tmp_path):
    process, (held, *children) = start_holder(tmp_path, "i1", "children")
    assert held == "True"
    assert len(children) == 2
    try:
        name_lock = new_lock(tmp_path)
        assert not name_lock.take()  # closing the children's copies did not release it
        kill(process)
        for child in children:
            os.kill(int(child), 0)  # signal 0 raises if the child has exited
        assert name_lock.take()
        assert name_lock.predecessor == "i1"
        name_lock.close()
    finally:
        for child in children:
            os.kill(int(child), signal.SIGKILL)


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


def test_the_lock_keeps_the_old_incarnation_until_the_new_one_is_acknowledged(tmp_path):
    # The first process joins as i1 and dies.
    first = new_lock(tmp_path)
    first.take()
    first.write("i1")
    first.close()
    # Two processes die before they join. They write nothing, so each still finds i1.
    for _ in range(2):
        second = new_lock(tmp_path)
        assert second.take()
        assert second.predecessor == "i1"
        second.close()
    # The third joins under an incarnation of the greatest length, which replaces i1.
    third = new_lock(tmp_path)
    third.take()
    third.write("i" * 64)
    assert third.predecessor == ""
    # It joins again as i3. The shorter name must replace the longer one completely.
    third.write("i3")
    third.close()
    fourth = new_lock(tmp_path)
    fourth.take()
    assert fourth.predecessor == "i3"
    fourth.close()


def test_a_lock_acquired_after_joining_is_written_but_proves_nothing(tmp_path):
    previous, current = new_lock(tmp_path), new_lock(tmp_path)
    previous.take()
    previous.write("i1")
    # `current` joins while `previous` holds the lock, so this write does nothing.
    current.write("i2")
    assert not current.is_held
    previous.close()
    # Now the write takes the lock. `current` has joined already, so it keeps no predecessor.
    current.write("i2")
    assert current.is_held
    assert current.predecessor == ""
    current.close()
    # The record that it wrote proves its own death to the next process.
    successor = new_lock(tmp_path)
    successor.take()
    assert successor.predecessor == "i2"
    successor.close()


def lock_record(name):
    """The file's content: the incarnation padded to 64 bytes, its CRC-32, and a newline."""
    return b"%-64s%08x\n" % (name, zlib.crc32(name))


@pytest.mark.parametrize(
    "content",
    [
        b"",
        lock_record(b"i1")[:-1],
        lock_record(b"i1") + b"x",
        lock_record(b"i1").replace(b"i1", b"i2"),
        lock_record(b"i1\ni2"),
        lock_record(b"\xc3\xbc"),
        os.urandom(1 << 16),
    ],
    ids=[
        "empty",
        "truncated",
        "extra byte",
        "wrong checksum",
        "two names",
        "not ASCII",
        "random bytes",
    ],
)
def test_content_not_written_by_a_holder_is_no_proof_of_death(tmp_path, content):
    (tmp_path / "jobs+e1.lock").write_bytes(content)
    name_lock = new_lock(tmp_path)
    assert name_lock.take()
    assert name_lock.predecessor == ""
    # The new holder still writes a valid record over the start of the file.
    name_lock.write("i2")
    name_lock.close()
    assert (tmp_path / "jobs+e1.lock").read_bytes()[:73] == lock_record(b"i2")  # 64 + 8 + 1


def test_a_longer_file_that_was_overwritten_still_proves_nothing(tmp_path):
    (tmp_path / "jobs+e1.lock").write_bytes(b"x" * 200)
    for _ in range(2):  # before and after a record overwrites the start of the file
        name_lock = new_lock(tmp_path)
        name_lock.take()
        assert name_lock.predecessor == ""
        name_lock.write("i2")
        name_lock.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_another_users_file_is_rejected(tmp_path):
    path = tmp_path / "jobs+e1.lock"
    path.write_bytes(lock_record(b"i1"))
    os.chown(path, 1, 1)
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


# With an executor. `fake` is a scripted coordinator that records `heartbeats`, and answers them
# with `heartbeat_error` while that is set. The proof of death is their field "predecessor_dead".


@pytest.fixture
async def fake():
    return FakeCoordinator()


def leave_dead_predecessor(folder, incarnation):
    """Leave the lock file of a previous process."""
    name_lock = new_lock(folder)
    name_lock.take()
    name_lock.write(incarnation)
    name_lock.close()


async def test_the_proof_of_death_is_sent_until_the_executor_has_joined(
    fake, callback_log, tmp_path
):
    leave_dead_predecessor(tmp_path, "i0")
    fake.heartbeat_error = error_response(503, "no_leader")
    executor = fake.executor(callback_log, lock_dir=tmp_path)
    entering = asyncio.create_task(executor.__aenter__())
    await until(lambda: len(fake.heartbeats) >= 2)
    fake.heartbeat_error = None
    await entering
    count_before = len(fake.heartbeats)
    await until(lambda: len(fake.heartbeats) > count_before + 1)
    await executor.__aexit__(None, None, None)
    proofs = [heartbeat.get("predecessor_dead") for heartbeat in fake.heartbeats]
    joining_count = proofs.index(None)  # heartbeats up to and including the first success
    assert joining_count >= 2
    assert set(proofs[:joining_count]) == {"i0"}
    assert set(proofs[joining_count:]) == {None}
    successor = new_lock(tmp_path)
    assert successor.take()
    assert successor.predecessor == executor.incarnation
    successor.close()


async def test_a_held_lock_does_not_block_joining(fake, callback_log, tmp_path):
    previous = new_lock(tmp_path)
    previous.take()
    previous.write("i0")
    async with fake.executor(callback_log, lock_dir=tmp_path) as executor:
        assert all("predecessor_dead" not in heartbeat for heartbeat in fake.heartbeats)
        previous.close()
        name_lock = executor._components.lock
        # The executor takes the freed lock later, so that its own successor gets a proof.
        await until(lambda: name_lock.is_held)
        assert all("predecessor_dead" not in heartbeat for heartbeat in fake.heartbeats)
    successor = new_lock(tmp_path)
    successor.take()
    assert successor.predecessor == executor.incarnation
    successor.close()


async def test_a_predecessor_that_dies_during_the_join_is_proven_dead(fake, callback_log, tmp_path):
    previous = new_lock(tmp_path)
    previous.take()
    previous.write("i0")
    fake.heartbeat_error = error_response(503, "no_leader")
    executor = fake.executor(callback_log, lock_dir=tmp_path)
    entering = asyncio.create_task(executor.__aenter__())
    await until(lambda: len(fake.heartbeats) >= 2)
    previous.close()
    await until(lambda: fake.heartbeats[-1].get("predecessor_dead") == "i0")
    fake.heartbeat_error = None
    await entering
    await executor.__aexit__(None, None, None)


async def test_the_lock_records_the_rejoined_incarnation(fake, callback_log, tmp_path):
    async with fake.executor(callback_log, lock_dir=tmp_path) as executor:
        first = executor.incarnation
        fake.heartbeat_error = error_response(409, "incarnation_closed", cause="expired")
        await until(lambda: executor.incarnation != first)
        fake.heartbeat_error = None
        count_before = len(fake.heartbeats)
        await until(lambda: len(fake.heartbeats) > count_before + 2)
        current = executor.incarnation
    successor = new_lock(tmp_path)
    successor.take()
    assert successor.predecessor == current
    successor.close()


async def test_an_unusable_folder_raises_immediately(fake, callback_log, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="file"):
        async with fake.executor(callback_log, lock_dir=tmp_path / "file"):
            pytest.fail("entered")
    assert fake.heartbeats == []


async def test_the_lock_is_kept_while_shards_still_run(fake, callback_log, tmp_path):
    fake.assign(a=(5, "run"))
    # The stop takes 1 s, so the executor exits after its timeout of 0.2 s with the stop running.
    executor = fake.executor(
        callback_log, lock_dir=tmp_path, on_stop=lambda _: time.sleep(1.0), leave_timeout_s=0.2
    )
    async with executor:
        await until(executor.running)
    successor = new_lock(tmp_path)
    assert not successor.take()  # the stop's thread may still be running
    executor._components.lock.close()
