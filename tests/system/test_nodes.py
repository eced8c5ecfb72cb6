"""Real nodes are killed, paused and restarted without losing a write or moving a shard.

The nodes have no journal, so a restarted one is empty. The tests create namespaces as their writes.
`running_fleet` adds four executors with 60 shards, and routers that keep looking up every shard. An
`Outage` is a period without a leader, which excuses failed lookups. A tenure is one executor's run
of one shard, from start to stop, as that executor recorded it.
"""

import signal

import pytest

from coordinator.demo.lookups import Outage
from shard_coordinator._support.clock import lease_now_s
from tests.system.cluster import NodeProcesses, three_running_nodes
from tests.system.recorded_fleet import RecordedFleet, running_fleet
from tests.waiting import until

WRITES_RESUME_S = 2.0
"""The longest time from the loss of a leader until a write succeeds again."""


async def make_leader(fleet: RecordedFleet, name: str) -> None:
    if await fleet.nodes.wait_for_leader() != name:
        await fleet.operator.transfer_leadership(name)
    assert await fleet.nodes.wait_for_leader() == name


async def leader_among(nodes: NodeProcesses, names: list[str]) -> str | None:
    for name in names:
        status, _ = await nodes.request_node(name, "GET", "/leader")
        if status == 200:
            return name
    return None


async def test_each_node_is_killed_as_leader_in_turn_and_nothing_moves_or_is_lost(tmp_path):
    async with running_fleet(tmp_path) as fleet:
        placed = fleet.routed_owners()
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
        await fleet.assert_exclusive_ownership_and_correct_lookups(excused_outages=outages)
        assert fleet.routed_owners() == placed
        assert fleet.moves == 0  # no owner changed in the routing table
        # Each shard started once and never stopped.
        tenures = fleet.tenures()
        assert len(tenures) == len(fleet.keys)
        assert all(tenure.ended_at is None for tenure in tenures)


async def test_a_node_that_restarted_empty_regains_the_whole_state_and_its_vote(tmp_path):
    async with three_running_nodes(tmp_path) as nodes:
        earlier_namespaces = [f"kept-{number}" for number in range(50)]
        for namespace in earlier_namespaces:
            await nodes.create_namespace_with_retries(namespace)
        leader, (restarted, _) = await nodes.leader_and_followers()
        await nodes.kill(restarted)
        await nodes.create_namespace_with_retries("while-away")
        await nodes.start(restarted)
        await nodes.wait_until_ready([restarted])
        # Without the old leader, the next write needs the vote of the node that was empty.
        await nodes.kill(leader)
        took_s = await nodes.create_namespace_with_retries("needs-its-vote")
        assert took_s < WRITES_RESUME_S
        expected = {*earlier_namespaces, "while-away", "needs-its-vote"}
        assert expected <= await nodes.namespaces_on(restarted)


async def test_no_write_is_acknowledged_without_a_majority(tmp_path):
    async with three_running_nodes(tmp_path) as nodes:
        _, followers = await nodes.leader_and_followers()
        for name in followers:
            await nodes.kill(name)
        with pytest.raises(TimeoutError):
            await nodes.create_namespace_with_retries("never-committed", timeout_s=2.0)


async def test_terminated_leader_transfers_leadership_and_loses_nothing(tmp_path):
    async with running_fleet(tmp_path) as fleet:
        leader = await fleet.nodes.wait_for_leader()
        since = lease_now_s()
        assert await fleet.nodes.terminate(leader) == 0
        took_s = await fleet.nodes.create_namespace_with_retries("after-term")
        resumed_at = lease_now_s()
        assert took_s < 0.5  # a transfer needs no election timeout
        assert "leadership_transferred" in fleet.nodes.read_log(leader)
        await fleet.nodes.start(leader)
        await fleet.nodes.wait_until_ready([leader])
        await fleet.assert_exclusive_ownership_and_correct_lookups(
            excused_outages=[Outage(since, resumed_at)]
        )
        assert fleet.moves == 0  # no owner changed in the routing table


async def test_resumed_leader_serves_no_stale_response(tmp_path):
    async with running_fleet(tmp_path) as fleet:
        leader, others = await fleet.nodes.leader_and_followers()
        since = lease_now_s()
        fleet.processes.send_signal(leader, signal.SIGSTOP)
        successor = await until(lambda: leader_among(fleet.nodes, others), within_s=5.0)
        path = "/v1/namespaces/created-during-the-pause"
        status, _ = await fleet.nodes.request_node(successor, "PUT", path, {"kind": "open"})
        assert status == 201
        fleet.processes.send_signal(leader, signal.SIGCONT)
        # It must either see the writes made during its pause or report that it knows no leader.
        status, body = await fleet.nodes.request_node(
            leader, "GET", f"{path}?consistency=linearizable"
        )
        assert status in {200, 503}, body
        await fleet.nodes.wait_until_ready([leader])
        view = await fleet.nodes.cluster_view(leader)
        assert view.leader == successor
        await fleet.assert_exclusive_ownership_and_correct_lookups(
            excused_outages=[Outage(since, lease_now_s())]
        )
        assert fleet.moves == 0  # no owner changed in the routing table
