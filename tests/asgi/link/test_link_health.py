"""Workers repair their links, and report the workers that they cannot reach.

Worker "a" owns the key "x", and advertises the port of a `Firewall` that leads to its private port.
Worker "b" forwards to it. `tests/system` has the same faults on separate network namespaces.
"""

import asyncio

import pytest

from shard_coordinator.link import unix
from tests.asgi.workers import WebWorkers, executor_name
from tests.ports import free_port
from tests.waiting import until

pytestmark = pytest.mark.long


class Firewall:
    """A TCP proxy that holds back the data of some connections, as if it dropped their packets."""

    def __init__(self, target_port):
        self.target_port, self.port = target_port, free_port()
        self.is_blocking_new = False
        self.gates, self.tasks = [], []

    def forget_connections(self):
        for gate in self.gates:
            gate.clear()

    def block(self):
        self.is_blocking_new = True
        self.forget_connections()

    def repair(self):
        self.is_blocking_new = False
        for gate in self.gates:
            gate.set()

    async def accept(self, reader, writer):
        self.gates.append(gate := asyncio.Event())
        if not self.is_blocking_new:
            gate.set()
        target_reader, target_writer = await asyncio.open_connection("127.0.0.1", self.target_port)
        for ends in ((reader, target_writer), (target_reader, writer)):
            self.tasks.append(asyncio.create_task(self._copy(*ends, gate)))

    async def _copy(self, reader, writer, gate):
        try:
            while data := await reader.read(65536):
                await gate.wait()
                writer.write(data)
        except OSError:
            pass
        finally:
            writer.close()


@pytest.fixture
async def firewall(workers: WebWorkers, monkeypatch):
    monkeypatch.setattr(unix, "HAS_UNIX_LINKS", False)
    firewall = Firewall(free_port())
    server = await asyncio.start_server(firewall.accept, "127.0.0.1", firewall.port)
    ports = {"peer_port": firewall.target_port, "advertise_port": firewall.port}
    await workers.start("a", owning_key="x", owner_header="X-Owner", **ports)
    await workers.start("b")
    assert await workers.who_serves("/k/x", via="b") == "a"
    yield firewall
    firewall.repair()
    await workers.stop_all()
    server.close()
    for task in firewall.tasks:
        task.cancel()


def is_silent(workers):
    return workers["b"].peers.health.is_silent(workers["b"].router.owner("x").address)


def unreachable_from_b(workers):
    return list(workers["b"]._traffic().unreachable)


async def test_requests_are_counted_where_they_arrive_and_name_their_owner(workers, firewall):
    for via in "abb":
        assert (await workers.get("/k/x", via=via)).headers["x-owner"] == executor_name("a")
    assert "x-owner" not in (await workers.get("/plain", via="a")).headers
    assert (await workers.get("/k/%01", via="b")).status == 400
    await until(lambda: workers["b"].counts.forwarded == 3)
    a, b = workers["a"]._traffic(), workers["b"]._traffic()
    assert (a.local, a.forwarded, a.keys, a.errors) == (2, 0, 1, {})
    assert (b.local, b.keys, b.errors) == (0, 0, {"invalid_key": 1})
    assert a.wait_s > 0  # for the start of the key
    assert len(firewall.gates) == 1  # the link uses the advertised port


async def test_a_link_that_a_firewall_forgot_is_replaced(workers, firewall, caplog):
    firewall.forget_connections()
    lost = asyncio.create_task(workers.get("/k/x", via="b"))
    await until(lambda: unreachable_from_b(workers) or lost.done())
    assert await workers.who_serves("/k/x", via="b") == "a"
    assert (await lost).status == 502
    assert caplog.text.count("peer_link_replaced") == 1
    assert not unreachable_from_b(workers)


async def test_no_request_enters_a_link_while_it_is_replaced(workers, firewall):
    """A waiting request may be retried in any iteration of the event loop."""
    old = workers["b"].link_to_owner("x")
    firewall.forget_connections()
    await until(lambda: is_silent(workers) or not old.is_open)
    held = asyncio.gather(*(workers.get("/k/x", via="b") for _ in range(50)))
    while old.is_open:
        assert workers["b"].link_to_owner("x") is None
        await asyncio.sleep(0)
    assert {response.status for response in await held} == {200}


async def test_a_worker_that_is_silent_for_a_while_keeps_its_link_and_its_requests(
    workers, firewall, caplog
):
    link = workers["b"].link_to_owner("x")
    firewall.block()
    sent = asyncio.create_task(workers.who_serves("/k/x", via="b"))
    await until(lambda: unreachable_from_b(workers) == [executor_name("a")])
    held = asyncio.create_task(workers.who_serves("/k/x", via="b"))
    await until(lambda: len(firewall.gates) > 1)  # a probe, which now succeeds
    assert link._opened == 2  # the held request has not entered the link
    firewall.repair()
    assert await asyncio.gather(sent, held) == ["a", "a"]
    await until(lambda: not workers["b"]._repair._probes)
    assert workers["b"].link_to_owner("x") is link
    assert not unreachable_from_b(workers)
    assert "peer_link_replaced" not in caplog.text


async def test_requests_to_a_silent_worker_end_when_their_key_moves(workers, firewall, caplog):
    firewall.block()
    sent = asyncio.create_task(workers.get("/k/x", via="b"))
    await until(lambda: is_silent(workers))
    held = asyncio.create_task(workers.who_serves("/k/x", via="b"))
    await workers.begin_handoff("x", to="b")
    assert (await sent).status == 502
    assert "has lost the shard" in caplog.text  # not the end of the link, which takes 25 s
    assert await held == "b"


async def test_a_ping_of_the_owner_does_not_end_its_silence(workers, firewall):
    """An owner pings a link on which nothing arrives, and a one-way block lets that through."""
    link = workers["b"].link_to_owner("x")
    firewall.block()
    await until(lambda: is_silent(workers))
    link._send_batch.__self__.data_received(bytes(4))
    workers["b"].peers.health.tick()
    assert is_silent(workers)
    assert unreachable_from_b(workers) == [executor_name("a")]


async def test_a_worker_that_is_cut_off_fails_requests_instead_of_holding_them(
    workers, firewall, monkeypatch, caplog
):
    link = workers["b"].link_to_owner("x")
    firewall.block()
    sent = asyncio.create_task(workers.get("/k/x", via="b"))
    await until(lambda: is_silent(workers))
    monkeypatch.setattr(type(workers["b"]), "is_blamed_for_links", True)
    assert (await workers.get("/k/x", via="b")).status == 503
    assert (await sent).status == 502
    assert "this worker is cut off" in caplog.text
    assert link.is_open  # it has not timed out


async def test_workers_of_other_machines_are_checked_without_requests(
    workers: WebWorkers, monkeypatch, caplog
):
    monkeypatch.setattr(unix, "HAS_UNIX_LINKS", False)
    firewall = Firewall(free_port())
    ports = {"peer_port": firewall.target_port, "advertise_port": firewall.port}
    await workers.start("a", advertise_host="127.0.0.2", **ports)
    await workers.start("b")
    await until(lambda: f"peer_unreachable executor={executor_name('a')}" in caplog.text)
    assert unreachable_from_b(workers) == [executor_name("a")]
    async with await asyncio.start_server(firewall.accept, "127.0.0.2", firewall.port):
        await until(lambda: not unreachable_from_b(workers))
        await workers.stop("a")
        await until(lambda: workers["b"].peers.departed)  # so it is not reported again
    assert caplog.text.count("peer_unreachable") == 1
