"""An executor that nobody reaches loses its shards, and a router's own fault costs none."""

import dataclasses

import pytest

from shard_coordinator.network import calls
from shard_coordinator.wire.ports import RouterReport
from tests.client.calls.firewalls import Site

pytestmark = pytest.mark.heavy


@pytest.fixture
async def site(fleet, monkeypatch):
    site = Site(fleet, monkeypatch)
    async with site.operator:
        yield site


async def severities(site):
    return [hold.severity for hold in await site.holds()]


@pytest.mark.parametrize(
    ("executors", "routers", "sources", "targets", "expected"),
    [
        ("a0 b0", "r", "a r", "b", "b0"),
        ("a0 b0", "a b", "a", "b", "b0"),
        ("a0 a1 a2 a3 a4 b0 b1 b2 b3", "r s", "a r s", "b", "b0 b1 b2 b3"),
        ("a0 b0 c0 d0 e0", "r", "a b c r", "d e", "d0 e0"),
        ("a0 a1", "a", "a", "a1", "a1"),
    ],
    ids=["one", "own routers", "more than the witnesses", "behind one NAT", "one machine"],
)
async def test_unreachable_executors_lose_their_shards_within_20_s_and_return(
    site, *, executors, routers, sources, targets, expected
):
    await site.start(executors, routers)
    site.block(sources, targets)
    await site.cluster.advance(20)
    assert (await site.cut_off(), await site.failing(routers[0])) == (expected.split(), [])
    await site.cluster.advance(40)
    [hold] = await site.holds()
    assert (hold.severity, "localhost:0" in hold.message) == ("blocking", True)
    site.blocked.clear()
    await site.cluster.advance(25)
    assert (await site.cut_off(), await site.holds()) == ([], [])


async def test_a_new_executor_behind_nat_is_found_by_one_call_of_a_router_that_then_exits(site):
    site.block("a r", "b")
    await site.start("a0 b0", "")
    assert await site.failing("r", ["1"]) == ["1"]
    await site.cluster.advance(4)
    await site.routers["r"].__aexit__(None, None, None)
    assert await site.cut_off_within(15) == ["b0"]
    await site.cluster.advance(45)
    assert await site.cut_off() == []  # no router misses it any more


@pytest.mark.parametrize("election_s", [1.0, 5.0])
async def test_a_cut_off_lasts_through_an_election(site, election_s):
    await site.start("a0 b0 c0", "r")
    site.block("a c r", "b")
    await site.cluster.advance(20)
    await site.cluster.elect(election_s)
    for _ in range(30):
        await site.cluster.advance(1)
        assert await site.cut_off() == ["b0"]


@pytest.mark.parametrize(
    ("executors", "routers", "between_executors", "router", "targets"),
    [
        ("a0 b0", "r", "", "r", "b"),
        ("a0 b0", "r", "", "r", "a b"),
        ("a0 b0", "r s", "a b", "r", "b"),
        ("a0 a1 a2 a3 b0 c0", "a", "", "a", "b c"),
        ("a0", "r s", "", "r", "a"),
    ],
    ids=["misses one", "misses all", "only routers may", "beside executors", "one executor"],
)
async def test_a_routers_own_firewall_empties_no_executor(
    site, *, executors, routers, between_executors, router, targets
):
    for one in between_executors.split():
        site.block(between_executors.replace(one, ""), one)
    await site.start(executors, routers)
    site.block(router, targets)
    assert (await site.cut_off_within(40), await severities(site)) == ([], ["notice"])


@pytest.mark.parametrize("keys", ["1", "01234"])
async def test_a_router_that_misses_most_executors_empties_none(site, keys):
    """Only routers may reach the ports, and this one has called one or all of them so far."""
    site.block("a b c d e", "a b c d e")
    site.block("r", "b c d e")
    await site.start("a0 b0 c0 d0 e0", "")
    await site.failing("r", list(keys))
    assert await site.cut_off_within(40) == []
    assert set(await severities(site)) == {"warning"}


async def test_a_port_that_no_call_needs_is_not_reported(site):
    """Another site's executor serves that site's keys, and its firewall keeps this router out."""
    site.block("a b c r", "d")
    await site.start("a0 b0 c0", "r")
    await site.add("d0")
    site.block("r", "a")
    await site.cluster.advance(5)
    site.blocked.discard(("r", "a"))
    assert (await site.cut_off_within(40), await site.holds()) == ([], [])
    assert ("r", "d0") in site.attempts
    site.attempts.clear()
    await site.cluster.advance(10)
    assert not site.attempts


async def test_a_router_that_gets_through_again_withdraws_its_report(site):
    """Only the router's machine may reach the ports, so the executor there hears no other."""
    site.block("b", "a")
    await site.start("a0 b0", "a")
    site.block("a", "a")
    await site.cluster.advance(5)
    site.blocked.discard(("a", "a"))
    assert (await site.cut_off_within(40), await site.holds()) == ([], [])


@pytest.mark.parametrize("executors", ["a0", "a0 a1"])
async def test_without_a_witness_a_hold_names_the_port_and_the_settings(site, executors):
    await site.start(executors, "r")
    site.block("r", "a")
    assert await site.cut_off_within(20) == []
    [hold] = await site.holds()
    assert (hold.severity, "cannot reach a at localhost:0" in hold.message) == ("warning", True)
    assert "SHARDCTL_ADVERTISE_HOST" in hold.remedy
    assert (await site.operator.executor("test", "a0")).call_address == "localhost:0"
    site.blocked.clear()
    await site.cluster.advance(6)
    assert await site.holds() == []


async def test_an_executor_that_cannot_say_whom_it_hears_is_not_cut_off(site):
    """That is one of the last release."""
    await site.start("a0 b0", "r")
    site.fleet.executors["b0"]._components.heartbeats.body.ports = lambda: None
    site.block("a r", "b")
    assert (await site.cut_off_within(30), await severities(site)) == ([], ["notice"])


async def test_a_crash_is_no_fault_of_the_network(site):
    await site.start("a0 b0 c0", "r")
    await site.cluster.kill("b0")
    for _ in range(20):
        await site.cluster.advance(1)
        assert (await site.cut_off(), await site.holds()) == ([], [])
    assert not await site.failing("r")


async def test_executors_try_only_addresses_that_the_nodes_list(site):
    await site.start("a0 b0 c0", "")
    listed = site.fleet.executors["b0"]._profile.call_address
    other = listed.replace("localhost", "elsewhere.invalid")
    connection = site.fleet.router._connection
    for address, expected in ((other, set()), (listed, {("a0", "b0")})):
        report = RouterReport("r", "r", {"b0": address, "unknown": other}, ["a0", "unknown"])
        await connection.once(calls.report_unreachable("test", report), timeout_s=1)
        await site.cluster.advance(3)
        assert set(site.attempts) - {("c0", "b0")} == expected


async def test_nothing_is_checked_while_all_ports_respond(site):
    await site.start("a0 b0", "r")
    await site.cluster.advance(30)
    assert sorted(site.attempts) == [("r", "a0"), ("r", "b0")]


async def test_a_router_whose_tickets_are_refused_reports_no_port(site):
    await site.start("a0 b0", "")
    assert not await site.failing("r", ["0"])
    site.routers["r"]._call_keys.tickets = lambda _address: "wrong"
    assert await site.failing("r", ["1"]) == ["1"]
    assert (await site.cut_off_within(20), await site.holds()) == ([], [])


async def test_a_router_rarely_reports_to_nodes_that_lack_the_route(site, monkeypatch):
    sent, report = [], calls.report_unreachable

    def to_unknown_route(*arguments):
        call = report(*arguments)
        sent.append(call)
        return dataclasses.replace(call, path=f"{call.path}-unknown")

    monkeypatch.setattr(calls, "report_unreachable", to_unknown_route)
    await site.start("a0 b0", "r")
    site.block("r", "b")
    await site.cluster.advance(25)
    site.blocked.clear()
    await site.cluster.advance(5)
    assert (len(sent), await site.failing("r")) == (1, [])
