"""Real nodes are killed, paused and restarted without losing a write or moving a shard.

The nodes have no journal, so a restarted one is empty. `nodes.create_namespace_with_retries(name)`
creates a namespace of that name, retries until it commits, and returns the seconds that this took.
`check_ownership` asserts that no shard had two owners and that routers' lookups were right,
allowing for each `Outage` without a leader. It returns the tenures: one per run of a shard on an
executor.

`running` also starts four executors with 60 shards, and routers. `fleet.moves` counts the owner
changes in the routing table.
"""

import asyncio
import signal

import pytest

from coordinator.demo.lookups import Outage
from shard_coordinator._support.clock import lease_now_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.system.running import check_ownership, running

WRITES_RESUME_S = 2.0


async def make_leader(fleet, name):
    if await fleet.nodes.wait_for_leader() != name:
        await fleet.operator.transfer_leadership(name)
    assert await fleet.nodes.wait_for_leader() == name


async def leader_among(fleet, names):
    for name in names:
        status, _ = await fleet.nodes.request(
            "GET", f"{fleet.nodes.api_urls[name]}/leader", timeout_s=1.0
        )
        if status == 200:
            return name
    return None


async def test_each_node_is_killed_as_leader_in_turn_and_nothing_moves_or_is_lost(tmp_path):
    async with running(tmp_path) as fleet:
        placed = {key: fleet.owner_of(key) for key in fleet.keys}
        outages = []
        for name in fleet.nodes.names:
            await make_leader(fleet, name)
            since = lease_now_s()
            await fleet.nodes.kill(name)
            await fleet.nodes.create_namespace_with_retries(f"after-{name}")
            outages.append(Outage(since, lease_now_s()))
            assert outages[-1].until - since < WRITES_RESUME_S
            # It restarts empty. The next round kills another of the three nodes, so the election
            # needs this node's vote.
            await fleet.nodes.start(name)
            await fleet.nodes.wait_until_ready([name])
            view = await fleet.nodes.cluster_view(name)
            assert view.role_of(name) == "follower"
        tenures = await check_ownership(fleet, outages=outages)
        assert {key: fleet.owner_of(key) for key in fleet.keys} == placed
        assert fleet.moves == 0
        # Each shard started once and never stopped.
        assert len(tenures) == len(fleet.keys)
        assert all(tenure.ended_at is None for tenure in tenures)


async def test_a_node_that_restarted_empty_regains_the_whole_state_and_its_vote(
    tmp_path,
):
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes)
        try:
            await nodes.start_all()
            for number in range(50):
                await nodes.create_namespace_with_retries(f"kept-{number}")
            leader = await nodes.wait_for_leader()
            restarted = next(name for name in nodes.names if name != leader)
            await nodes.kill(restarted)
            await nodes.create_namespace_with_retries("while-away")
            await nodes.start(restarted)
            await nodes.wait_until_ready([restarted])
            # Without the old leader, the next write needs the vote of the node that was empty.
            await nodes.kill(leader)
            assert await nodes.create_namespace_with_retries("needs-its-vote") < WRITES_RESUME_S
            status, body = await nodes.request(
                "GET", f"{nodes.api_urls[restarted]}/v1/namespaces", timeout_s=2
            )
            assert status == 200
            for name in ("kept-0", "kept-49", "while-away", "needs-its-vote"):
                assert f'"{name}"'.encode() in body
        finally:
            await nodes.close_connections()


async def test_no_write_is_acknowledged_without_a_majority(tmp_path):
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes)
        try:
            await nodes.start_all()
            leader = await nodes.wait_for_leader()
            for name in nodes.names:
                if name != leader:
                    await nodes.kill(name)
            with pytest.raises(TimeoutError):
                await nodes.create_namespace_with_retries("must-not-be", timeout_s=2.0)
        finally:
            await nodes.close_connections()


async def test_terminated_leader_transfers_leadership_and_loses_nothing(tmp_path):
    async with running(tmp_path) as fleet:
        leader = await fleet.nodes.wait_for_leader()
        since = lease_now_s()
        assert await fleet.nodes.terminate(leader) == 0
        took_s = await fleet.nodes.create_namespace_with_retries("after-term")
        until = lease_now_s()
        assert took_s < 0.5  # a transfer needs no election timeout
        assert "leadership_transferred" in (tmp_path / f"{leader}.log").read_text()
        await fleet.nodes.start(leader)
        await fleet.nodes.wait_until_ready([leader])
        await check_ownership(fleet, outages=[Outage(since, until)])
        assert fleet.moves == 0


async def test_resumed_leader_serves_no_stale_response(tmp_path):
    async with running(tmp_path) as fleet:
        leader = await fleet.nodes.wait_for_leader()
        others = [name for name in fleet.nodes.names if name != leader]
        since = lease_now_s()
        fleet.processes.send_signal(leader, signal.SIGSTOP)
        while (successor := await leader_among(fleet, others)) is None:
            assert lease_now_s() - since < 5.0, "no new leader"
            await asyncio.sleep(0.02)
        url = f"{fleet.nodes.api_urls[successor]}/v1/namespaces/meanwhile"
        status, _ = await fleet.nodes.request("PUT", url, body={"kind": "open"}, timeout_s=3.0)
        assert status == 201
        fleet.processes.send_signal(leader, signal.SIGCONT)
        # It must either see the writes made during its pause or report that it knows no leader.
        url = f"{fleet.nodes.api_urls[leader]}/v1/namespaces/meanwhile?consistency=linearizable"
        status, body = await fleet.nodes.request("GET", url, timeout_s=3.0)
        assert status in {200, 503}, body
        await fleet.nodes.wait_until_ready([leader])
        view = await fleet.nodes.cluster_view(leader)
        assert view.leader == successor
        await check_ownership(fleet, outages=[Outage(since, lease_now_s())])
        assert fleet.moves == 0
