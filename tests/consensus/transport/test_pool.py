"""Link pools on loopback: changing members, dialling in both directions, and DNS faults.

A `LinkPool` keeps one connection (link) to each other Raft member, and `pool.up` holds the open
ones. `pools.start("a", "ab")` starts member a with the member list a and b. The hello, the first
message on a link, states the newest message set that a node reads: 1 for released versions, and 2
for this one. `supports` says whether a peer is connected and reads that set.
"""

import asyncio
import random

import pytest

from coordinator.consensus import ConsensusConfig
from coordinator.consensus.base.codec import Malformed, pack, unpack
from coordinator.consensus.transport.connection import LinkPolicy
from coordinator.consensus.transport.handshake import Hello, decode_hello, encode_hello
from coordinator.consensus.transport.pool import LinkPool
from tests.dns import StubDns
from tests.ports import free_ports
from tests.waiting import until


class Pools:
    """Starts link pools for members "a", "b" and "c", which have DNS names."""

    def __init__(self, dns):
        self.dns = dns
        self.ports = dict(zip("abc", free_ports(3), strict=True))
        self.started = []
        dns.records.update({f"{name}.test": "127.0.0.1" for name in self.ports})

    def members(self, names):
        return {name: f"{name}.test:{self.ports[name]}" for name in names}

    async def start(self, name, members):
        def ignore(*_):
            pass

        pool = LinkPool(
            ConsensusConfig(name, self.members(members), "", f"127.0.0.1:{self.ports[name]}"),
            LinkPolicy(
                redial_min_s=0.01, redial_max_s=0.05, checks_cluster=True, checks_addresses=True
            ),
            rng=random.Random(name),
            stored_moves=None,
            on_opened=ignore,
            on_closed=ignore,
            on_message=ignore,
            after_read=ignore,
            on_moved=ignore,
        )
        self.started.append(pool)
        await pool.start()
        return pool


@pytest.fixture
async def pools(monkeypatch):
    created = Pools(StubDns(monkeypatch))
    yield created
    for pool in created.started:
        await pool.stop()


async def test_a_node_is_accepted_only_while_it_is_a_member(pools, caplog):
    a, b = await pools.start("a", "a"), await pools.start("b", "ab")
    # a refuses b, which is not on its list.
    await until(lambda: "b is not a configured peer of a" in caplog.text)
    assert not a.supports("b", messages=1)  # `supports` is false without a link
    # Adding b opens the link, and removing it closes the link again.
    a.set_members(pools.members("ab"), revision=5)
    await until(lambda: a.supports("b", messages=2) and b.supports("a", messages=2))
    b.set_members(pools.members("ab"), revision=5)
    a.set_members(pools.members("a"), revision=6)
    await asyncio.sleep(0.2)
    await until(lambda: not b.up)
    assert (a.up, a.api_urls) == ({}, {})


@pytest.mark.parametrize("was_connected", [True, False])
async def test_a_lagging_member_learns_of_a_new_one_from_its_peer(pools, was_connected):
    a, b = await pools.start("a", "ab"), await pools.start("b", "ab")
    if was_connected:
        await until(lambda: a.up and b.up)
    a.set_members(pools.members("abc"), revision=5)
    await pools.start("c", "ac")
    # b was never given the list with c, but learns it from a.
    await until(lambda: set(b.up) == {"a", "c"})
    # A newer list overrides what b learned.
    b.set_members(pools.members("ab"), revision=6)
    assert set(b.up) == {"a"}


async def test_a_member_that_is_added_again_does_not_inherit_a_move(pools):
    a = await pools.start("a", "ab")
    a.learn_moves({"b": (3, "old.test:1")})  # b got a new address at revision 3
    a.set_members(pools.members("a"), revision=5)
    a.set_members(pools.members("ab"), revision=6)
    assert a.addresses.lookup("b") == pools.members("b")["b"]


@pytest.mark.parametrize("stale", ["a", "b"])
async def test_one_correct_dns_record_is_enough_for_a_link(pools, stale):
    pools.dns.records[f"{stale}.test"] = "127.0.0.2"
    a, b = await pools.start("a", "ab"), await pools.start("b", "ab")
    await until(lambda: a.up and b.up)


@pytest.mark.parametrize("order", [1, -1], ids=["a first", "b first"])
async def test_both_ends_keep_the_same_link_when_they_dial_at_once(pools, order):
    pools.dns.records.clear()  # so that only the test dials
    a, b = await pools.start("a", "ab"), await pools.start("b", "ab")
    dials = [(a, "b"), (b, "a")][::order]
    links = await asyncio.gather(
        *(pool._connect(peer, ["127.0.0.1"], pools.ports[peer]) for pool, peer in dials)
    )
    from_a, from_b = links[::order]
    # The link dialled by the higher name stays.
    await until(lambda: from_a.closed.done() and from_b.is_up and a.up)


async def test_dns_may_be_slower_than_the_connect_timeout(pools):
    pools.dns.delay_s = 1.2  # the connect timeout is 1 s
    a, b = await pools.start("a", "ab"), await pools.start("b", "ab")
    await until(lambda: a.up and b.up)


async def test_a_link_returns_while_dns_does_not_respond(pools):
    a, b = await pools.start("a", "ab"), await pools.start("b", "ab")
    await until(lambda: a.up and b.up)
    pools.dns.delay_s = 3600
    a.abort_all()
    await until(lambda: a.up)


def test_a_hello_of_a_released_version_implies_message_set_1():
    fields = unpack(encode_hello(Hello(name="a", to="b", cluster_id=None, api_url="")))
    del fields["messages"], fields["members"]
    assert decode_hello(pack(fields)).messages == 1


@pytest.mark.parametrize(
    "field",
    [
        {"messages": "2"},
        {"members": 1},
        {"members": [-1, {}]},
        {"members": [1, {"c": 1}]},
        {"members": [1, {"c": "no port"}]},
        {"members": [1, {"c\n": "c.test:1"}]},
    ],
)
def test_a_hello_with_an_invalid_field_is_malformed(field):
    with pytest.raises(Malformed):
        decode_hello(
            pack(unpack(encode_hello(Hello(name="a", to="b", cluster_id=None, api_url=""))) | field)
        )


async def test_a_removed_member_that_writes_before_it_reads_gets_the_last_message(
    pools, monkeypatch
):
    """The link stays open for REMOVAL_LINGER_S, so that b can read that it was removed."""
    monkeypatch.setattr("coordinator.consensus.transport.pool.REMOVAL_LINGER_S", 60.0)
    a, b = await pools.start("a", "ab"), await pools.start("b", "ab")
    await asyncio.sleep(0.2)  # until both have dialled
    await until(lambda: "b" in a.up and "a" in b.up)
    received, link = [], b.up["a"]
    b.handlers["members"] = lambda _peer, message: received.append(message["members"])
    link.transport.pause_reading()
    a.send({"b": [pack({"type": "members", "members": "last"})]})
    a.set_members(pools.members("a"), revision=2)
    for _ in range(3):
        await asyncio.sleep(0.01)
        link.write([pack({"type": "ping"})])
    link.transport.resume_reading()
    await until(lambda: received == ["last"])
