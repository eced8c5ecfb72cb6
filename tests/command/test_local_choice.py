"""All processes of a service get the same `local://` node, whatever differs between them.

Each test has a `machine` of its own. `join` starts a worker there, and returns its "cluster" and
whether its namespace "waits" for a lease, or its "error".
"""

import asyncio
import os
import shutil
import signal

import pytest

import coordinator.command.local  # noqa: F401 - tests.planted checks which copy the node runs
from tests.command.local_node import WAIT_S, is_running, read_node_pid
from tests.command.machine import can_isolate, run_machine
from tests.rig.releases import ReleaseUnavailableError, unpack_release
from tests.waiting import until

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

REMEDY = "Set SHARDCTL_LOCAL_DIR to one folder"


@pytest.fixture
async def machine(tmp_path):
    if not can_isolate():
        pytest.skip("needs root, util-linux and iproute2")
    async with run_machine(tmp_path / "machine") as machine:
        yield machine


async def end_node(folder, number=signal.SIGINT):
    pid = read_node_pid(folder)
    os.kill(pid, number)
    await until(lambda: not is_running(pid), WAIT_S)


async def test_a_home_folder_that_appears_later_starts_no_second_node(machine):
    first = await machine.join()
    (machine.home / ".cache").mkdir(parents=True)
    assert await machine.join() == first
    # The journal is also found when nothing is running.
    await machine.stop_workers()
    await end_node(*machine.node_folders())
    assert await machine.join() == first


async def test_without_a_home_folder_the_journal_is_where_a_reboot_keeps_it(machine):
    first = await machine.join(TMPDIR="/tmp")  # noqa: S108
    await machine.stop_workers()
    (folder,) = machine.node_folders()
    await end_node(folder)
    assert folder.parent.name == "var-tmp"
    # A journal that is already in /tmp stays in use.
    folder.rename(folder.parent.with_name("tmp") / folder.name)
    assert await machine.join() == first


async def test_a_new_hostname_starts_no_second_node(machine):
    machine.has_machine_id = False
    machine.home.mkdir()
    first = await machine.join(hostname="home")
    assert await machine.join(hostname="office") == first
    await machine.stop_workers()
    await end_node(*machine.node_folders())
    assert await machine.join(hostname="train") == first


async def test_workers_that_start_together_with_different_variables_get_one_node(machine):
    machine.home.mkdir()
    workers = [
        await machine.start_worker(),
        await machine.start_worker(XDG_STATE_HOME=machine.folder / "state"),
        await machine.start_worker(HOME="/nonexistent", TMPDIR=machine.folder),
    ]
    assert len({(await machine.read(worker))["cluster"] for worker in workers}) == 1
    assert len(machine.node_folders()) == 1


async def test_a_service_keeps_its_journal_unless_its_namespace_runs_elsewhere(machine):
    elsewhere = {"XDG_STATE_HOME": machine.folder / "state"}
    own = await machine.join("other", **elsewhere)
    await machine.stop_workers()
    await end_node(*machine.node_folders())
    first = await machine.join()
    assert first != own
    assert await machine.join("other", **elsewhere) == own
    assert await machine.join(**elsewhere) == first


async def test_a_second_server_with_a_private_temporary_folder_is_refused(machine):
    first = await machine.join(tmp="first")
    server = await machine.start(
        *("-m", "uvicorn", "--factory", "tests.asgi.counters:create_app", "--port=0"),
        tmp="second",
        NAMESPACE="jobs",
    )
    await until(lambda: server.returncode or "startup complete" in machine.log, WAIT_S)
    assert server.returncode
    assert REMEDY in machine.log
    # Another service is not refused, and neither is this one once the first has left.
    second = await machine.join("other", tmp="second")
    assert second["cluster"] != first["cluster"]
    machine.processes[0].stdin.close()
    await machine.processes[0].wait()

    async def is_accepted():
        return "cluster" in await machine.join(tmp="second")

    await until(is_accepted, WAIT_S)


async def test_a_node_that_was_down_gives_up_a_namespace_that_another_took(machine):
    first = await machine.start_worker(tmp="first")
    await machine.read(first)
    first.send_signal(signal.SIGSTOP)
    await end_node(*machine.node_folders(), signal.SIGKILL)
    assert "cluster" in await machine.join(tmp="second")
    first.send_signal(signal.SIGCONT)  # it starts its node again
    assert REMEDY in (await machine.read(first))["error"]


async def test_chosen_folders_are_separate_nodes_and_a_missing_variable_is_logged(machine):
    first = await machine.join(SHARDCTL_LOCAL_DIR=machine.folder / "a")
    second = await machine.join(SHARDCTL_LOCAL_DIR=machine.folder / "b")
    assert "second_local_node" not in machine.log
    third = await machine.join()
    assert len({one["cluster"] for one in (first, second, third)}) == 3
    assert "second_local_node namespace=jobs" in machine.log


async def test_a_running_node_of_an_old_release_gets_no_second_one(machine, tmp_path):
    try:
        release = unpack_release(tmp_path / "release", "0.3.0")
    except ReleaseUnavailableError as error:
        pytest.skip(str(error))
    machine.has_machine_id = False
    await machine.join(source=release, hostname="home")
    machine.home.mkdir()
    await machine.join(hostname="office")
    assert len(machine.node_folders()) == 1


async def test_another_user_can_neither_redirect_nor_stop_the_service(machine):
    program = """
import fcntl, os, socket, sys
from shard_coordinator.network.local.local_marks import digest
os.setuid(65534)
name = socket.socket(socket.AF_UNIX)
name.bind("\\0shard-coordinator-namespace-" + digest("0 jobs"))
name.listen()
os.mkdir("/tmp/shard-coordinator-clients-0")
record = open("/tmp/shard-coordinator-clients-0/use-0", "w")
fcntl.flock(record, fcntl.LOCK_EX)
print("/tmp/redirected", "jobs", "", sep="\\0", end="", file=record, flush=True)
print("{}", flush=True)
sys.stdin.read()
"""
    (machine.folder.parent / "tmp").mkdir()
    (machine.folder.parent / "tmp").chmod(0o1777)
    await machine.read(await machine.start("-c", program))
    machine.home.mkdir()
    assert "cluster" in await machine.join()
    assert [one.is_relative_to(machine.home) for one in machine.node_folders()] == [True]


async def test_macos_waits_for_a_lease_only_if_a_client_may_hold_one(machine):
    machine.is_macos, machine.has_machine_id = True, False
    machine.home.mkdir()
    short = {"HOME": "/tmp"}  # noqa: S108 - without /proc, the socket's whole path must be short
    first = await machine.start_worker(**short)
    assert not (await machine.read(first))["waits"]
    first.send_signal(signal.SIGSTOP)
    await asyncio.to_thread(shutil.rmtree, *machine.node_folders())
    assert (await machine.join(**short))["waits"]
