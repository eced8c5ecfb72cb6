"""The name lock reports a predecessor as dead only if it is."""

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

HOLDER = """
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


def holder(folder, incarnation, *options):
    """A process that takes the lock if it can; it ends by itself after 20 s."""
    process = subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(folder), incarnation, *options],
        stdout=subprocess.PIPE,
        text=True,
    )
    return process, process.stdout.readline().split()


def end(process):
    process.kill()
    process.wait()
    process.stdout.close()


def lock(folder, name="e1"):
    return NameLock(folder, "jobs", name)


def test_the_next_holder_learns_the_killed_incarnation(tmp_path):
    process, output = holder(tmp_path, "i1")
    assert output == ["True"]
    name_lock = lock(tmp_path)
    assert not name_lock.take()
    assert name_lock.predecessor == ""
    os.kill(process.pid, signal.SIGSTOP)  # a paused process is not dead
    assert not name_lock.take()
    end(process)
    assert name_lock.take()
    assert name_lock.predecessor == "i1"
    name_lock.close()


def test_children_of_a_dead_process_do_not_hold_its_lock(tmp_path):
    process, (held, *children) = holder(tmp_path, "i1", "children")
    assert held == "True"
    assert len(children) == 2
    try:
        name_lock = lock(tmp_path)
        assert not name_lock.take()  # closing the children's copies did not release it
        end(process)
        for child in children:
            os.kill(int(child), 0)  # they live on
        assert name_lock.take()
        assert name_lock.predecessor == "i1"
        name_lock.close()
    finally:
        for child in children:
            os.kill(int(child), signal.SIGKILL)


def test_each_name_and_namespace_has_its_own_lock(tmp_path):
    locks = [
        NameLock(tmp_path, namespace, name)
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
    first = lock(tmp_path)
    first.take()
    first.write("i1")
    first.close()
    for _ in range(2):  # processes that crash before they could join
        second = lock(tmp_path)
        assert second.take()
        assert second.predecessor == "i1"
        second.close()
    third = lock(tmp_path)
    third.take()
    third.write("i" * 64)
    assert third.predecessor == ""
    third.write("i3")  # it joined again under a fresh incarnation
    third.close()
    fourth = lock(tmp_path)
    fourth.take()
    assert fourth.predecessor == "i3"
    fourth.close()


def test_a_lock_acquired_after_joining_is_written_but_proves_nothing(tmp_path):
    previous, current = lock(tmp_path), lock(tmp_path)
    previous.take()
    previous.write("i1")
    current.write("i2")
    assert not current.is_held
    previous.close()
    current.write("i2")
    assert current.is_held
    assert current.predecessor == ""
    current.close()
    after = lock(tmp_path)
    after.take()
    assert after.predecessor == "i2"
    after.close()


def sealed(name):
    return b"%-64s%08x\n" % (name, zlib.crc32(name))


@pytest.mark.parametrize(
    "content",
    [
        b"",
        sealed(b"i1")[:-1],
        sealed(b"i1") + b"x",
        sealed(b"i1").replace(b"i1", b"i2"),
        sealed(b"i1\ni2"),
        sealed(b"\xc3\xbc"),
        os.urandom(1 << 16),
    ],
    ids=["empty", "torn", "longer", "other", "two", "foreign", "noise"],
)
def test_content_not_written_by_a_holder_is_no_proof_of_death(tmp_path, content):
    (tmp_path / "jobs+e1.lock").write_bytes(content)
    name_lock = lock(tmp_path)
    assert name_lock.take()
    assert name_lock.predecessor == ""
    name_lock.write("i2")
    name_lock.close()
    assert (tmp_path / "jobs+e1.lock").read_bytes()[:73] == sealed(b"i2")


def test_a_longer_file_that_was_overwritten_still_proves_nothing(tmp_path):
    (tmp_path / "jobs+e1.lock").write_bytes(b"x" * 200)
    for expected in ("", ""):
        name_lock = lock(tmp_path)
        name_lock.take()
        assert name_lock.predecessor == expected
        name_lock.write("i2")
        name_lock.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_another_users_file_is_rejected(tmp_path):
    path = tmp_path / "jobs+e1.lock"
    path.write_bytes(sealed(b"i1"))
    os.chown(path, 1, 1)
    with pytest.raises(PermissionError, match=r"own.*jobs\+e1\.lock"):
        lock(tmp_path).take()


def test_a_non_regular_file_is_rejected(tmp_path):
    (tmp_path / "elsewhere").touch()
    (tmp_path / "jobs+link.lock").symlink_to(tmp_path / "elsewhere")
    os.mkfifo(tmp_path / "jobs+pipe.lock")
    for name in ("link", "pipe"):
        with pytest.raises(OSError, match=name):
            lock(tmp_path, name).take()


def test_the_lock_folder_is_created_private_to_the_user(tmp_path):
    name_lock = lock(tmp_path / "run" / "locks")
    assert name_lock.take()
    assert (tmp_path / "run" / "locks").stat().st_mode & 0o077 == 0
    name_lock.close()


def test_a_closed_descriptor_is_never_written_to(tmp_path):
    name_lock = lock(tmp_path)
    name_lock.take()
    os.close(name_lock._file)
    other = os.open(tmp_path / "other", os.O_RDWR | os.O_CREAT)
    try:
        assert other == name_lock._file
        name_lock.write("i1")
        name_lock.close()
        assert (tmp_path / "other").read_bytes() == b""
        os.fstat(other)
    finally:
        os.close(other)


# With an executor


@pytest.fixture
async def fake():
    return FakeCoordinator()


def dead(folder, incarnation):
    """Leave the lock file of a previous process."""
    name_lock = lock(folder)
    name_lock.take()
    name_lock.write(incarnation)
    name_lock.close()


async def test_the_proof_of_death_is_sent_until_the_executor_has_joined(
    fake, callback_log, tmp_path
):
    dead(tmp_path, "i0")
    fake.heartbeat_error = error_response(503, "no_leader")
    executor = fake.executor(callback_log, lock_dir=tmp_path)
    entering = asyncio.create_task(executor.__aenter__())
    await until(lambda: len(fake.heartbeats) >= 2)
    fake.heartbeat_error = None
    await entering
    count_before = len(fake.heartbeats)
    await until(lambda: len(fake.heartbeats) > count_before + 1)
    await executor.__aexit__(None, None, None)
    flags = [heartbeat.get("predecessor_dead") for heartbeat in fake.heartbeats]
    joined = flags.index(None)  # the first heartbeat after the acknowledged one
    assert joined >= 2
    assert set(flags[:joined]) == {"i0"}
    assert set(flags[joined:]) == {None}
    after = lock(tmp_path)
    assert after.take()
    assert after.predecessor == executor.incarnation
    after.close()


async def test_a_held_lock_does_not_block_joining(fake, callback_log, tmp_path):
    previous = lock(tmp_path)
    previous.take()
    previous.write("i0")
    async with fake.executor(callback_log, lock_dir=tmp_path) as executor:
        assert all("predecessor_dead" not in heartbeat for heartbeat in fake.heartbeats)
        previous.close()
        name_lock = executor._components.lock
        await until(lambda: name_lock.is_held)  # for the process after this one
        assert all("predecessor_dead" not in heartbeat for heartbeat in fake.heartbeats)
    after = lock(tmp_path)
    after.take()
    assert after.predecessor == executor.incarnation
    after.close()


async def test_a_predecessor_that_dies_during_the_join_is_proven_dead(fake, callback_log, tmp_path):
    previous = lock(tmp_path)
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
    after = lock(tmp_path)
    after.take()
    assert after.predecessor == current
    after.close()


async def test_an_unusable_folder_raises_immediately(fake, callback_log, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="file"):
        async with fake.executor(callback_log, lock_dir=tmp_path / "file"):
            pytest.fail("entered")
    assert fake.heartbeats == []


async def test_the_lock_is_kept_while_shards_still_run(fake, callback_log, tmp_path):
    fake.assign(a=(5, "run"))
    executor = fake.executor(
        callback_log, lock_dir=tmp_path, on_stop=lambda _: time.sleep(1.0), leave_timeout_s=0.2
    )
    async with executor:
        await until(executor.running)
    after = lock(tmp_path)
    assert not after.take()  # the stop's thread may still be running
    executor._components.lock.close()
