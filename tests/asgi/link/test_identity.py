"""A web worker's identity: its number, its key pair and the address that it advertises.

The `WorkerNumber` ends the worker's executor name, and is held by locking a file in the temporary
folder, of which each test has its own. With its key pair (`Credentials`), a worker proves who it is
when it opens a *link* to forward requests to another worker.

`workers` runs web workers in this process, and `workers[NAME]` is the middleware's `Worker`.

A *web worker* is an instance of an ASGI application whose `ShardMiddleware` joins as an executor.
`start(NAME, owning_key=KEY)` also makes that worker the owner of the shard KEY.
"""

import asyncio
import contextlib
import os
import socket
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from shard_coordinator import Misdirected
from shard_coordinator._support import private_folder
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.link import identity, unix
from shard_coordinator.link.identity import Credentials, Purpose, WorkerNumber, claim_port
from shard_coordinator.link.wire import Wire
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.cluster import NAMESPACE
from tests.ports import free_port, free_port_pair
from tests.waiting import until


def test_a_replacement_gets_the_number_of_the_worker_that_exited():
    first, second = WorkerNumber("shop"), WorkerNumber("shop")
    other_service = WorkerNumber("blog")
    first.close()
    replacement = WorkerNumber("shop")
    assert (first.value, second.value, replacement.value) == (0, 1, 0)
    assert other_service.value == 0
    for number in (second, other_service, replacement):
        number.close()


def test_a_port_is_claimed_once_for_each_address_and_network(monkeypatch, tmp_path):
    def claim(host, lowest):
        return stack.enter_context(contextlib.closing(claim_port(host, lowest))).value

    with contextlib.ExitStack() as stack:
        # Two processes, whose two middlewares have the worker numbers 0 and 1.
        assert [claim("::1", 7100 + number) for number in (0, 1, 1, 0)] == [7100, 7101, 7102, 7103]
        assert claim("::1", 7200) == 7200
        assert claim("127.0.0.1", 7100) == 7100
        monkeypatch.setattr(identity, "_NETWORK_NAMESPACE", tmp_path)  # as in another container
        assert claim("::1", 7100) == 7100


async def test_two_middlewares_of_one_application_share_a_fixed_port(workers, monkeypatch):
    async def has_both_ports():
        rows = [row for name in (NAMESPACE, "other") for row in await operator.executors(name)]
        return {urlsplit(row.address).port for row in rows} == {port, port + 1}

    port, operator, app = free_port_pair(), workers.operator, workers.build_app("a")
    monkeypatch.setenv("SHARDCTL_PEER_PORT", str(port))
    monkeypatch.setenv("SHARDCTL_ADVERTISE_PORT", str(port))
    await operator.create_namespace("other")
    app.add_middleware(ShardMiddleware, **workers.join_options("a"), key="/k/{key}")
    other = workers.join_options("b") | {"namespace": "other"}
    app.add_middleware(ShardMiddleware, **other, key="/other/{key}")
    await workers.serve("a", app)
    assert await workers.who_serves("/k/1", via="a") == "a"
    await until(has_both_ports)


def test_a_lock_folder_that_other_users_can_write_to_is_refused():
    WorkerNumber("shop").close()
    (lock_folder,) = Path(tempfile.gettempdir()).iterdir()
    lock_folder.chmod(0o777)
    with pytest.raises(PermissionError, match="TMPDIR"):
        WorkerNumber("shop")


def test_a_worker_without_a_temporary_folder_uses_shared_memory_or_says_what_it_needs(
    tmp_path, monkeypatch
):
    def read_only():
        raise FileNotFoundError("No usable temporary directory found")

    monkeypatch.setattr(tempfile, "gettempdir", read_only)
    monkeypatch.setattr(private_folder, "_SHARED_MEMORY", str(tmp_path))
    WorkerNumber("shop").close()
    Credentials().server_context()
    # The key pair has left no file. Only the lock file of worker 0 of "shop" remains.
    assert [path.name for path in tmp_path.glob("*/*")] == ["shop+0"]
    monkeypatch.setattr(private_folder, "_SHARED_MEMORY", str(tmp_path / "missing"))
    with pytest.raises(OSError, match=r"need a writable folder .* set TMPDIR"):
        WorkerNumber("shop")


def test_a_proof_of_identity_is_valid_only_from_its_sender_to_its_recipient():
    a, b, c = Credentials(), Credentials(), Credentials()
    # An address contains the fingerprint of its owner's key. Its host and port do not matter here.
    address_a, address_b, address_c = a.address("::1", 1), b.address("::1", 2), c.address("::1", 3)
    proof = a.proof_for(address_b)
    assert b.accepts(proof, address_a)
    assert not c.accepts(proof, address_a)  # another recipient
    assert not b.accepts(proof, address_c)  # another sender
    assert not b.accepts(proof, address_a, Purpose.UNIX_CALL)  # another purpose
    assert not any(b.accepts(invalid, address_a) for invalid in ("", "é", proof[1:]))


@pytest.mark.long
@pytest.mark.parametrize("is_unix", [True, False], ids=["unix", "tls"])
async def test_a_link_between_workers_needs_the_registered_key_pair_on_both_sides(
    workers: WebWorkers, is_unix, monkeypatch
):
    monkeypatch.setattr(unix, "HAS_UNIX_LINKS", is_unix)
    await workers.start("a", owning_key="x")
    await workers.start("b")
    address = (await workers.operator.executor(NAMESPACE, executor_name("a"))).address
    assert address.startswith("wss://127.0.0.1:")
    # The server refuses a key that is not registered, under a known or an unknown executor name.
    unregistered = PeerClient(Credentials())
    for name in (executor_name("b"), executor_name("c")):
        with pytest.raises(Misdirected, match="not a registered worker"):
            await unregistered.link(address, name)
    await unregistered.close()
    # The client refuses a server with another key. An address is wss://HOST:PORT#FINGERPRINT, and
    # this one has the port of worker "a" but another fingerprint.
    other_key_address = Credentials().address("127.0.0.1", urlsplit(address).port)
    with pytest.raises(Misdirected, match="another process has the worker's port"):
        await workers["b"].peers.link(other_key_address, executor_name("b"))


@pytest.mark.parametrize("is_same_user", [True, False])
async def test_a_process_that_took_the_name_of_a_unix_socket_gets_no_link(
    is_same_user, monkeypatch
):
    """The worker's own port is closed, as if it had exited. The other process echoes the proof."""

    async def echo(wire):
        with contextlib.suppress(OSError):
            proofs.append((await wire.read_handshake())[1])
            wire.write_handshake("", proofs[0])
            await wire.wait_closed()

    address, proofs, tasks = Credentials().address("127.0.0.1", free_port()), [], []
    server = await asyncio.get_running_loop().create_unix_server(
        lambda: Wire(lambda wire: tasks.append(asyncio.create_task(echo(wire)))),
        unix.socket_name(address),
    )
    if not is_same_user:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    client = PeerClient(Credentials())
    try:
        with pytest.raises(Misdirected, match="worker's socket" if is_same_user else "Refused"):
            await client.link(address, "b-0")
    finally:
        await client.close()
        server.close()
        await until(lambda: tasks and tasks[0].done())
    assert len(proofs) == is_same_user


def count_sockets_on(address):
    """Count this process's sockets that have the address at either end."""
    count = 0
    for path in Path("/dev/fd").iterdir():
        with contextlib.suppress(OSError):
            found = socket.socket(fileno=int(path.name))
            try:
                count += address == found.getsockname() or address == found.getpeername()
            finally:
                found.detach()
    return count


@pytest.mark.long
@pytest.mark.parametrize("is_unix", [True, False], ids=["unix", "tls"])
async def test_a_forked_child_keeps_neither_the_private_port_nor_a_link(
    workers: WebWorkers, is_unix, monkeypatch
):
    """It would keep a replacement from binding the port, and hide a crash from other workers."""
    monkeypatch.setattr(unix, "HAS_UNIX_LINKS", is_unix)
    await workers.start("a", owning_key="x")
    await workers.start("b")
    address = (await workers.operator.executor(NAMESPACE, executor_name("a"))).address
    await until(lambda: executor_name("b") in workers["a"].router.executors())
    link = await workers["b"].peers.link(address, executor_name("b"))
    port = unix.socket_name(address).encode() if is_unix else ("127.0.0.1", urlsplit(address).port)
    assert count_sockets_on(port) == 3  # the port, and both ends of the link
    if not (child := os.fork()):
        try:
            os._exit(count_sockets_on(port))
        finally:
            os._exit(99)
    _, status = await asyncio.to_thread(os.waitpid, child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert link.is_open
    assert count_sockets_on(port) == 3
