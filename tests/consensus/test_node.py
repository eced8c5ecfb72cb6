"""`ConsensusNode`, the interface to Raft: proposals, restarts, listeners and status.

`running_cluster()` starts real nodes on loopback. Their state machine is a list of values, and
`propose` returns the value's position, from 1. The nodes store nothing on disk, so a stopped node
restarts empty. It is then *quarantined* (may not vote) until it has caught up, and only then
reports the role "follower". A log starts with a placeholder, and each new leader appends a no-op.
"""

import asyncio
import os
import random

import pytest
from pysyncobj import FAIL_REASON

from coordinator.consensus import (
    ENTRY_BYTES_MAX,
    ConsensusError,
    ConsensusNode,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    TooLarge,
)
from coordinator.consensus.base import adapter
from coordinator.consensus.patches import quarantine
from tests.consensus.cluster import Cluster, ListMachine, running_cluster
from tests.waiting import until


async def test_one_member_alone_leads_and_applies():
    async with running_cluster(size=1) as cluster:
        leader = await cluster.wait_for_leader()
        assert await leader.propose(b"a") == 1
        assert await leader.propose(b"b") == 2
        assert cluster.machines["n1"].values == ["a", "b"]
        assert await leader.confirm_leadership() == leader.status().term


async def test_three_fresh_members_elect_one_leader_and_agree_on_the_order():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        outcomes = await asyncio.gather(*[leader.propose(b"%d" % number) for number in range(500)])
        assert sorted(outcomes) == list(range(1, 501))
        await cluster.wait_until_all_have_applied(500)
        machines = cluster.machines
        assert machines["n1"].values == machines["n2"].values == machines["n3"].values


async def test_a_follower_refuses_a_proposal_and_names_the_leader():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        follower = cluster.followers()[0]
        await until(lambda: follower.status().leader == leader.config.name)
        with pytest.raises(NotLeader) as raised:
            await follower.propose(b"x")
        assert raised.value.leader == leader.config.name
        assert follower.leader_api_url == leader.config.api_url


async def test_a_stopped_leader_is_replaced_and_comes_back_empty_as_a_voter():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        assert await leader.propose(b"before") == 1
        name = leader.config.name
        await cluster.stop_node(name)
        successor = await cluster.wait_for_leader()
        assert await successor.propose(b"after") == 2
        returned = await cluster.start_node(name)
        await until(lambda: returned.status().role == "follower")
        await until(lambda: cluster.machines[name].values == ["before", "after"])
        # The next election needs the vote of the returned node.
        await cluster.stop_node(successor.config.name)
        third = await cluster.wait_for_leader()
        assert await third.propose(b"last") == 3


async def test_a_payload_above_the_limit_is_refused_and_one_at_the_limit_is_applied():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        with pytest.raises(TooLarge):
            await leader.propose(b"x" * (ENTRY_BYTES_MAX + 1))
        assert await leader.propose(b"x" * ENTRY_BYTES_MAX) == 1


async def test_a_port_that_is_taken_is_an_error_at_once():
    async with Cluster(size=1) as cluster:
        await cluster.start_node("n1")
        with pytest.raises(ConsensusError, match=cluster.addresses["n1"]):
            await cluster.start_node("n1")


async def test_a_proposal_without_a_majority_ends_as_unknown_at_its_deadline():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        await cluster.stop_followers()
        with pytest.raises(OutcomeUnknown):
            await leader.propose(b"x", timeout_s=0.1)


async def test_stopping_fails_pending_callers_as_unknown():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        await cluster.stop_followers()
        waiting = asyncio.create_task(leader.propose(b"x"))
        probing = asyncio.create_task(leader.confirm_leadership())
        await asyncio.sleep(0.05)  # lets both calls begin to wait
        await cluster.stop_node(leader.config.name)
        with pytest.raises(OutcomeUnknown):
            await waiting
        with pytest.raises(OutcomeUnknown):
            await probing
        with pytest.raises(NotLeader):
            await leader.propose(b"x")


async def test_two_thousand_proposals_at_once_are_applied_and_too_many_are_refused():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        await asyncio.gather(*[leader.propose(b"x") for _ in range(2000)])
        leader._raft.in_flight_max = 1
        pending = asyncio.create_task(leader.propose(b"x"))
        await asyncio.sleep(0)  # `pending` now takes the only slot
        with pytest.raises(Overloaded):
            await leader.propose(b"x")
        await pending
        assert await leader.propose(b"x") == 2002  # 2,000, `pending` and this one


async def test_a_cancelled_proposal_frees_its_slot():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        cancelled = asyncio.create_task(leader.propose(b"a"))
        await asyncio.sleep(0)
        cancelled.cancel()
        await asyncio.gather(cancelled, return_exceptions=True)
        assert await leader.propose(b"b") == 2  # the cancelled proposal was still applied
        assert not leader._deadlines  # it holds one item per pending proposal


@pytest.mark.parametrize(
    ("code", "error_type"),
    [
        (adapter.NOT_LEADER, NotLeader),
        (adapter.DISCARDED, NotLeader),
        (adapter.UNKNOWN_OUTCOME, OutcomeUnknown),
        (FAIL_REASON.LEADER_CHANGED, OutcomeUnknown),
    ],
)
async def test_library_result_codes_map_to_errors(code, error_type):
    node = ConsensusNode(Cluster(size=1).config("n1"), ListMachine(), rng=random.Random(1))
    future = asyncio.get_running_loop().create_future()
    node._resolve(future, None, code)  # the library calls this when a proposal ends
    assert isinstance(future.exception(), error_type)


async def test_listeners_are_notified_of_leadership_and_applied_steps():
    cluster = Cluster(size=1)
    leadership_changes, applied_indexes = [], []
    node = ConsensusNode(cluster.config("n1"), ListMachine(), rng=random.Random(3))
    node.on_leadership = lambda is_leader, term: leadership_changes.append(
        {"is_leader": is_leader, "term": term}
    )
    node.on_applied = applied_indexes.append
    await node.start()
    await until(lambda: leadership_changes)
    assert leadership_changes == [{"is_leader": True, "term": 1}]
    assert node.status().applied_index >= 2  # the entry that begins its leadership
    before = len(applied_indexes)
    await asyncio.gather(*[node.propose(b"x") for _ in range(100)])
    assert len(applied_indexes) - before <= 3  # one notification per step, not per entry
    assert applied_indexes[-1] == 102  # a placeholder, the no-op and 100 proposals
    assert applied_indexes == sorted(set(applied_indexes))
    await node.stop()


async def test_a_listener_that_raises_stops_nothing(caplog):
    async with running_cluster(size=1) as cluster:
        leader = await cluster.wait_for_leader()

        def raising(_index):
            raise ValueError("listener")

        leader.on_applied = raising
        assert await leader.propose(b"a") == 1
        assert await leader.propose(b"b") == 2
        assert any("listener_raised" in record.message for record in caplog.records)


async def test_a_fatal_error_is_reported_once():
    async with running_cluster(size=1) as cluster:
        leader = await cluster.wait_for_leader()
        fatal_errors = []
        leader.on_fatal = fatal_errors.append
        leader._raft.fail("first")
        leader._raft.fail("second")
        await until(lambda: fatal_errors)
        with pytest.raises(OutcomeUnknown, match="first"):
            await leader.propose(b"x")
        assert fatal_errors == ["first"]


async def test_a_member_waiting_for_peers_reports_quarantine():
    async with Cluster(size=3) as cluster:
        await cluster.start_node("n1")
        await asyncio.sleep(0.3)  # time in which n1 must not begin to vote alone
        status = cluster.nodes["n1"].status()
        assert status.role == "quarantined"
        assert status.leader is None
        assert status.term == 0
        assert status.leader_contact_age_s is None


async def test_the_bootstrap_setting_starts_a_cluster_without_the_third_member(monkeypatch):
    """Without `bootstrap`, a new cluster waits until all of its members are present."""
    monkeypatch.setattr(quarantine, "UNREACHABLE_AFTER_S", 0.2)  # how long n1 waits for n3
    async with Cluster(size=3) as cluster:
        await cluster.start_node("n1", bootstrap=True)
        await cluster.start_node("n2")
        leader = await cluster.wait_for_leader()
        assert await leader.propose(b"a") == 1
        late = await cluster.start_node("n3")
        await until(lambda: late.status().role == "follower")
        assert cluster.machines["n3"].values == ["a"]


async def test_a_large_state_reaches_an_empty_member_in_chunks():
    async with running_cluster(compaction_min_entries=20) as cluster:
        leader = await cluster.wait_for_leader()
        for _ in range(30):
            await leader.propose(os.urandom(100_000).hex().encode())
        # Hex compresses to half of its size.
        await until(lambda: leader.status().snapshot_bytes > 1_500_000)
        follower = cluster.followers()[0].config.name
        await cluster.stop_node(follower)
        returned = await cluster.start_node(follower)
        await until(lambda: returned.status().role == "follower")
        await until(lambda: len(cluster.machines[follower].values) == 30)
        assert cluster.machines[follower].values == cluster.machines[leader.config.name].values
        assert returned.status().snapshot_index > 1
        assert returned.status().snapshot_age_s is not None


async def test_leader_status_includes_its_peers():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        await leader.propose(b"a")
        # A placeholder, the leader's no-op and the proposal.
        await until(lambda: {peer.match_index for peer in leader.status().peers} == {3})
        leader.set_cluster_id("c1")
        status = leader.status()
        assert status.cluster_id == "c1"
        assert status.commit_index == status.applied_index == status.log_entries == 3
        assert status.leader_contact_age_s < 0.5
        for peer in status.peers:
            assert peer.connected
            assert not peer.quarantined
            assert peer.address == cluster.addresses[peer.name]
            assert peer.api_url == f"http://{peer.name}.example"
            assert peer.last_heard_age_s < 1.0
        follower = cluster.followers()[0].status()
        assert [peer.match_index for peer in follower.peers] == [None, None]
        assert follower.leader_contact_age_s < 1.0
