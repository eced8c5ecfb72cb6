"""Link pools on loopback: changing members, dialling in both directions, and DNS faults.

A `LinkPool` keeps one connection (link) to each other Raft member, and `pool.up` holds the open
ones by peer. Members have one-letter names, so `members="ab"` lists a and b. Of two member lists,
the one with the higher `revision` wins.
"""

import asyncio
import contextlib
import random
import socket
from collections.abc import AsyncIterator

import pytest
import uvloop

from coordinator.consensus import ConsensusConfig
from coordinator.consensus.base.codec import pack
from coordinator.consensus.transport.connection import LinkPolicy
from coordinator.consensus.transport.dialler import Dialler
from coordinator.consensus.transport.pool import LinkPool, NodeCallbacks
from tests.clock import idle_time
from tests.dns import StubDns
from tests.ports import free_ports
from tests.waiting import until


class Pools:
    """Starts link pools for members "a", "b" and "c", which have DNS names."""

    def __init__(self, dns):
        self.dns = dns
        self.ports = dict(zip("abc", free_ports(3), strict=True))
        self.started = []
        self.connect_timeout_s = LinkPolicy().connect_s
        dns.records.update({f"{name}.test": "127.0.0.1" for name in self.ports})

    def peer_table(self, names):
        """Return the address of each member in `names`, a string with one letter for each."""
        return {name: f"{name}.test:{self.ports[name]}" for name in names}

    async def start(self, name, members):
        def ignore(*_):
            pass

        pool = LinkPool(
            ConsensusConfig(
                name=name,
                peers=self.peer_table(members),
                api_url="",
                raft_bind=f"127.0.0.1:{self.ports[name]}",
            ),
            LinkPolicy(
                connect_s=self.connect_timeout_s,
                redial_min_s=0.01,
                redial_max_s=0.05,
                # A peer must come from this cluster, and state its current address.
                checks_cluster=True,
                checks_addresses=True,
            ),
            rng=random.Random(name),
            stored_moves=None,  # no member has changed its address
            node=NodeCallbacks(
                on_opened=ignore,
                on_closed=ignore,
                on_message=ignore,
                needs_step=lambda *_: True,
                step=ignore,
                step_probes=ignore,
                on_moved=ignore,
                on_refusal=ignore,
                on_foreign_majority=ignore,
                is_restarting=lambda: False,
            ),
        )
        self.started.append(pool)
        await pool.start()
        return pool


@pytest.fixture
async def pools(monkeypatch) -> AsyncIterator[Pools]:
    created = Pools(StubDns(monkeypatch))
    yield created
    for pool in created.started:
        await pool.stop()


async def test_a_node_is_accepted_only_while_it_is_a_member(pools: Pools, caplog, monkeypatch):
    monkeypatch.setattr("coordinator.consensus.transport.pool.REMOVAL_LINGER_S", 0.05)
    a, b = await pools.start("a", members="a"), await pools.start("b", members="ab")
    # a refuses b, which is not on its list.
    await until(lambda: "b is not a configured peer of a" in caplog.text)
    assert a.hello_of("b") is None
    # Adding b opens the link, and removing it closes the link again.
    a.set_members(pools.peer_table("ab"), revision=5)
    await until(lambda: a.hello_of("b") and b.hello_of("a"))
    b.set_members(pools.peer_table("ab"), revision=5)
    a.set_members(pools.peer_table("a"), revision=6)
    await asyncio.sleep(0.2)  # time for the link to close, and for b to dial again
    await until(lambda: not b.up)
    assert a.up == {}
    assert a.api_urls == {}  # it has also forgotten the API address of b


@pytest.mark.parametrize("was_connected", [True, False])
async def test_a_lagging_member_learns_of_a_new_one_from_its_peer(pools: Pools, was_connected):
    a, b = await pools.start("a", members="ab"), await pools.start("b", members="ab")
    if was_connected:
        await until(lambda: a.up and b.up)
    a.set_members(pools.peer_table("abc"), revision=5)
    await pools.start("c", members="ac")
    # b was never given the list with c, but learns it from a.
    await until(lambda: set(b.up) == {"a", "c"})
    # A newer list overrides what b learned.
    b.set_members(pools.peer_table("ab"), revision=6)
    assert set(b.up) == {"a"}


async def test_a_member_that_is_added_again_does_not_inherit_a_move(pools: Pools):
    a = await pools.start("a", members="ab")
    a.learn_moves({"b": (3, "old.test:1")})  # b got a new address at revision 3
    a.set_members(pools.peer_table("a"), revision=5)
    a.set_members(pools.peer_table("ab"), revision=6)
    assert a.addresses.lookup("b") == pools.peer_table("b")["b"]


@pytest.mark.parametrize("stale", ["a", "b"])
async def test_one_correct_dns_record_is_enough_for_a_link(pools: Pools, stale):
    pools.dns.records[f"{stale}.test"] = "127.0.0.2"  # nothing listens there
    a, b = await pools.start("a", members="ab"), await pools.start("b", members="ab")
    await until(lambda: a.up and b.up)


@pytest.mark.parametrize("first", ["a", "b"])
async def test_of_two_simultaneous_links_the_one_dialled_by_the_later_name_is_kept(
    pools: Pools, first
):
    pools.dns.records.clear()  # so that only the test dials
    a, b = await pools.start("a", members="ab"), await pools.start("b", members="ab")
    # These coroutines start only in `gather`, in the order of its arguments.
    dial_of_a = Dialler("b", a, a.peers, a.up, random.Random())._connect(
        ["127.0.0.1"], pools.ports["b"]
    )
    dial_of_b = Dialler("a", b, b.peers, b.up, random.Random())._connect(
        ["127.0.0.1"], pools.ports["a"]
    )
    if first == "a":
        link_of_a, link_of_b = await asyncio.gather(dial_of_a, dial_of_b)
    else:
        link_of_b, link_of_a = await asyncio.gather(dial_of_b, dial_of_a)
    await until(lambda: link_of_a.closed.done() and link_of_b.is_up and a.up)


async def test_dns_may_be_slower_than_the_connect_timeout(pools: Pools):
    pools.connect_timeout_s = 0.2
    pools.dns.delay_s = 0.3
    a, b = await pools.start("a", members="ab"), await pools.start("b", members="ab")
    await until(lambda: a.up and b.up)


async def test_a_first_lookup_that_hangs_is_logged_and_its_late_result_is_used(
    pools: Pools, caplog, monkeypatch
):
    monkeypatch.setattr("coordinator.consensus.transport.dialler.LOOKUP_WAIT_S", 0.05)
    caplog.set_level("INFO")
    pools.dns.hanging.update(pools.dns.records)
    a, b = await pools.start("a", members="ab"), await pools.start("b", members="ab")
    await until(lambda: "cannot resolve a.test: the lookup timed out" in caplog.text)
    assert pools.dns.lookups["a.test"] == 1
    pools.dns.hanging.clear()
    await until(lambda: a.up and b.up)


async def test_a_name_that_does_not_exist_is_logged_with_the_error(pools: Pools, caplog):
    caplog.set_level("INFO")
    await pools.start("b", members="ab")
    pools.dns.records.clear()
    await until(lambda: "cannot resolve a.test: [Errno" in caplog.text)


async def test_a_link_returns_while_dns_does_not_respond(pools: Pools):
    a, b = await pools.start("a", members="ab"), await pools.start("b", members="ab")
    await until(lambda: a.up and b.up)
    pools.dns.hanging.update(pools.dns.records)
    a.abort_all()
    assert not a.up
    await until(lambda: a.up)


async def test_a_peer_that_dialled_from_a_new_address_is_found_there_in_a_dns_outage(
    pools: Pools, monkeypatch
):
    monkeypatch.setattr("coordinator.consensus.transport.dialler.REFRESH_EVERY_S", 0.01)
    pools.dns.records["b.test"] = "127.0.0.2"  # its former address
    a, b = await pools.start("a", members="ab"), await pools.start("b", members="ab")
    await until(lambda: a.up and b.up)
    with idle_time():
        await asyncio.sleep(0.2)  # until a has stopped dialling
    pools.dns.records["b.test"] = "127.0.0.1"
    lookups = pools.dns.lookups["b.test"]
    await until(lambda: pools.dns.lookups["b.test"] >= lookups + 2)  # so one has ended
    pools.dns.records.clear()
    await b.stop()
    restarted = await pools.start("b", members="ab")
    await until(lambda: restarted.up)


async def test_a_removed_member_that_writes_before_it_reads_gets_the_last_message(
    pools: Pools, monkeypatch
):
    """A write to a closed socket causes a reset, which would discard what b has not read yet.

    The removing node therefore keeps its socket open for `REMOVAL_LINGER_S`.
    """
    monkeypatch.setattr("coordinator.consensus.transport.pool.REMOVAL_LINGER_S", 60.0)
    a, b = await pools.start("a", members="ab"), await pools.start("b", members="ab")
    await asyncio.sleep(0.2)  # until both have dialled
    await until(lambda: "b" in a.up and "a" in b.up)
    received, link = [], b.up["a"]
    b.handlers["members"] = lambda _peer, message: received.append(message["members"])
    link.transport.pause_reading()
    a.send({"b": [pack({"type": "members", "members": "last"})]})
    a.set_members(pools.peer_table("a"), revision=2)
    # b keeps writing after its removal, and only then reads what a sent last.
    for _ in range(3):
        await asyncio.sleep(0.01)
        link.write([pack({"type": "ping"})])
    link.transport.resume_reading()
    await until(lambda: received == ["last"])


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("iterations", range(6))
def test_a_stop_closes_a_connection_that_is_being_accepted(monkeypatch, run, iterations):
    """An event loop needs several iterations to accept a connection and report it."""

    async def connect_and_stop(client):
        pools = Pools(StubDns(monkeypatch))
        pool = await pools.start("a", members="a")
        client.connect(("127.0.0.1", pools.ports["a"]))
        for _ in range(iterations):
            await asyncio.sleep(0)
        await pool.stop()
        # Blocks the loop, so that neither a timeout nor the loop's end can close the connection.
        with contextlib.suppress(ConnectionResetError):
            assert client.recv(1) == b""

    with socket.socket() as client:
        client.settimeout(5)
        run(connect_and_stop(client))
