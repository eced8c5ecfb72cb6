"""`ConsensusNode`, the interface to Raft, with real nodes on loopback.

The state machine is a list of values, and `propose` returns the value's position, from 1. The nodes
have no journal, so a killed node restarts empty, and is quarantined (may not vote) until it has
caught up. Leadership is confirmed by a probe round that a majority acknowledges. A turn is one
iteration of the event loop.

`running_cluster()` starts n1 to n3, and `nodes.machines` holds their state machines by name.
`when_confirmed(callback)` passes the confirmed term or an error to the callback; `patience_s` lets
the request wait for others to share its round. Those callbacks may use `NOTIFY_BUDGET_S` per turn.
"""

import asyncio
import os
import random
import time
from collections import Counter

import pytest

from coordinator.consensus import (
    ENTRY_BYTES_MAX,
    ConsensusConfig,
    ConsensusError,
    ConsensusNode,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProbeTimeout,
    TooLarge,
    TransferFailed,
)
from coordinator.consensus.base import adapter
from coordinator.consensus.base.interface import check_config
from coordinator.consensus.raft.confirmations import NOTIFY_BUDGET_S
from tests.consensus.cluster import Cluster, ListMachine, running_cluster
from tests.waiting import until


async def test_one_member_alone_leads_and_applies():
    async with running_cluster(size=1) as nodes:
        leader = await nodes.wait_for_leader()
        assert await leader.propose(b"a") == 1
        assert await leader.propose(b"b") == 2
        assert nodes.machines["n1"].values == ["a", "b"]
        assert await leader.confirm_leadership() == leader.status().term


async def test_three_fresh_members_elect_one_leader_and_agree_on_the_order():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        outcomes = await asyncio.gather(*[leader.propose(f"{n}".encode()) for n in range(500)])
        assert sorted(outcomes) == list(range(1, 501))
        await until(lambda: all(len(m.values) == 500 for m in nodes.machines.values()))
        values = {tuple(m.values) for m in nodes.machines.values()}
        assert len(values) == 1


async def test_a_follower_refuses_a_proposal_and_names_the_leader():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        follower = nodes.followers()[0]
        await until(lambda: follower.status().leader == leader.config.name)
        with pytest.raises(NotLeader) as raised:
            await follower.propose(b"x")
        assert raised.value.leader == leader.config.name
        assert follower.leader_api_url == leader.config.api_url


async def test_a_killed_leader_is_replaced_and_comes_back_empty_as_a_voter():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        assert await leader.propose(b"before") == 1
        name = leader.config.name
        await nodes.stop_node(name)
        successor = await nodes.wait_for_leader()
        assert await successor.propose(b"after") == 2
        returned = await nodes.start_node(name)
        await until(lambda: returned.status().role == "follower")
        await until(lambda: nodes.machines[name].values == ["before", "after"])
        # Its vote is needed now: another member goes, the two others must elect.
        await nodes.stop_node(successor.config.name)
        third = await nodes.wait_for_leader()
        assert await third.propose(b"last") == 3


async def test_a_payload_above_the_limit_is_refused_and_one_at_the_limit_is_applied():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        with pytest.raises(TooLarge):
            await leader.propose(b"x" * (ENTRY_BYTES_MAX + 1))
        assert await leader.propose(b"x" * ENTRY_BYTES_MAX) == 1


async def test_a_leadership_is_transferred_to_a_caught_up_follower():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        await leader.propose(b"a")
        target = await leader.transfer_leadership()
        assert target != leader.config.name
        successor = await nodes.wait_for_leader()
        assert successor.config.name == target
        assert await successor.propose(b"b") == 2


async def test_a_port_that_is_taken_is_an_error_at_once():
    created = Cluster(size=1)
    await created.start_node("n1")
    try:
        with pytest.raises(ConsensusError, match=created.addresses["n1"]):
            await created.start_node("n1")
    finally:
        await created.stop_node("n1")


async def kill_followers(nodes, leader):
    """Kill both followers, and return before the leader has noticed."""
    await asyncio.gather(*[nodes.stop_node(n.config.name) for n in nodes.followers()])
    assert leader.status().role == "leader"


async def test_a_proposal_without_a_majority_ends_as_unknown_at_its_deadline():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        await kill_followers(nodes, leader)
        with pytest.raises(OutcomeUnknown):
            await leader.propose(b"x", timeout_s=0.1)


async def test_a_leadership_is_not_confirmed_without_a_majority():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        await kill_followers(nodes, leader)
        with pytest.raises(ProbeTimeout):
            await leader.confirm_leadership(timeout_s=0.1)
        with pytest.raises(NotLeader):  # it steps down before the timeout
            await leader.confirm_leadership(timeout_s=5.0)
        assert leader.status().role != "leader"
        assert not leader.status().has_quorum


async def test_many_callers_share_few_probes_and_all_get_the_term():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        terms = await asyncio.gather(*[leader.confirm_leadership() for _ in range(500)])
        assert set(terms) == {leader.status().term}
        assert leader._raft.probe._id <= 3  # the id counts probe rounds


async def test_slow_confirmation_callbacks_do_not_block_the_loop():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        callback_turns: list[int] = []
        turns = 0

        def on_confirmed(result: int | ConsensusError) -> None:
            assert result == leader.status().term
            callback_turns.append(turns)
            time.sleep(NOTIFY_BUDGET_S / 2)  # the cost of a very large heartbeat

        confirmations = [leader.when_confirmed(on_confirmed, patience_s=0.05) for _ in range(40)]
        while len(callback_turns) < len(confirmations):
            await asyncio.sleep(0)
            turns += 1
        callbacks_per_turn = Counter(callback_turns)
        # Two callbacks use up a turn's budget; 4 leaves a margin.
        assert max(callbacks_per_turn.values()) <= 4
        assert leader._raft.probe._id <= 3


async def test_callbacks_are_deferred_after_a_slow_step(monkeypatch):
    """A confirmation callback never runs in the turn in which the leader applied a slow entry."""
    turns, apply_turns, confirmation_turns = 0, [], []
    original_apply = ListMachine.apply

    def apply(register, index, payload):
        time.sleep(2 * NOTIFY_BUDGET_S)  # the cost of releasing hundreds of shards
        apply_turns.append((register, turns))
        return original_apply(register, index, payload)

    def on_confirmed(_found):
        confirmation_turns.append(turns)

    monkeypatch.setattr(ListMachine, "apply", apply)
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        for _ in range(5):
            writing = asyncio.create_task(leader.propose(b"x"))
            tasks = [leader.when_confirmed(on_confirmed) for _ in range(3)]
            while not writing.done() or len(confirmation_turns) < len(tasks):
                await asyncio.sleep(0)
                turns += 1
            machine = nodes.machines[leader.config.name]
            assert not {*confirmation_turns} & {
                turn for register, turn in apply_turns if register is machine
            }
            confirmation_turns.clear()
            await writing


async def test_a_completed_confirmation_does_not_time_out_in_the_queue():
    """The 100 callbacks take 0.4 s in total, twice the timeout."""
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        results: list[int | ConsensusError] = []

        def on_confirmed(result: int | ConsensusError) -> None:
            results.append(result)
            time.sleep(2 * NOTIFY_BUDGET_S)

        for _ in range(100):
            leader.when_confirmed(on_confirmed, timeout_s=0.2)
        await until(lambda: len(results) == 100)
        assert set(results) == {leader.status().term}


async def test_stopping_fails_undelivered_confirmations():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        results: list[int | ConsensusError] = []

        def on_confirmed(result: int | ConsensusError) -> None:
            results.append(result)
            time.sleep(NOTIFY_BUDGET_S)

        for _ in range(40):
            leader.when_confirmed(on_confirmed, patience_s=0.05)
        while not results:  # noqa: ASYNC110 - one turn after the other
            await asyncio.sleep(0)
        assert len(results) < 40
        await nodes.stop_node(leader.config.name)
        assert len(results) == 40
        assert isinstance(results[-1], OutcomeUnknown)


async def test_stopping_fails_pending_callers_as_unknown():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        await kill_followers(nodes, leader)
        waiting = asyncio.create_task(leader.propose(b"x"))
        probing = asyncio.create_task(leader.confirm_leadership())
        await asyncio.sleep(0.05)
        await nodes.stop_node(leader.config.name)
        with pytest.raises(OutcomeUnknown):
            await waiting
        with pytest.raises(OutcomeUnknown):
            await probing
        with pytest.raises(NotLeader):
            await leader.propose(b"x")


async def test_two_thousand_proposals_at_once_are_applied_and_too_many_are_refused():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        await asyncio.gather(*[leader.propose(b"x") for _ in range(2000)])
        leader._raft.in_flight_max = 1
        pending = asyncio.create_task(leader.propose(b"x"))
        await asyncio.sleep(0)
        with pytest.raises(Overloaded):
            await leader.propose(b"x")
        await pending
        assert await leader.propose(b"x") == 2002  # 2,000, `pending` and this one


async def test_a_cancelled_proposal_frees_its_slot():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        cancelled = asyncio.create_task(leader.propose(b"a"))
        await asyncio.sleep(0)
        cancelled.cancel()
        await asyncio.gather(cancelled, return_exceptions=True)
        assert await leader.propose(b"b") == 2  # the cancelled proposal was still applied
        assert not leader._deadlines


async def test_proposals_wait_for_a_transfer_and_then_name_the_new_leader():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        transfer = asyncio.create_task(leader.transfer_leadership())
        await asyncio.sleep(0)
        late = [asyncio.create_task(leader.propose(b"x")) for _ in range(20)]
        target = await transfer
        for error in await asyncio.gather(*late, return_exceptions=True):
            assert isinstance(error, NotLeader)
            assert error.leader == target


async def test_a_transfer_goes_only_to_the_requested_target():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        for invalid in ("n9", leader.config.name):
            with pytest.raises(TransferFailed):
                await leader.transfer_leadership(invalid)
        target = nodes.followers()[1].config.name
        assert await leader.transfer_leadership(target) == target
        with pytest.raises(NotLeader):
            await leader.transfer_leadership()


async def test_a_second_transfer_fails_and_stopping_aborts_the_first():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        await asyncio.gather(*[nodes.stop_node(n.config.name) for n in nodes.followers()[:1]])
        leader._raft.offer_leadership = lambda _peer: False  # it never is caught up
        first = asyncio.create_task(leader.transfer_leadership())
        await asyncio.sleep(0.02)
        with pytest.raises(TransferFailed, match="in progress"):
            await leader.transfer_leadership()
        waiting = asyncio.create_task(leader.propose(b"x"))
        await asyncio.sleep(0.02)
        await nodes.stop_node(leader.config.name)
        with pytest.raises(NotLeader):
            await waiting
        with pytest.raises(TransferFailed):
            await first


async def test_proposals_resume_after_a_failed_transfer():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        leader._raft.offer_leadership = lambda _peer: False
        transfer = asyncio.create_task(leader.transfer_leadership())
        await asyncio.sleep(0.02)
        waiting = asyncio.create_task(leader.propose(b"x"))
        with pytest.raises(TransferFailed):
            await transfer
        assert await waiting == 1


@pytest.mark.parametrize(
    ("reason", "outcome"),
    [
        (adapter.NOT_LEADER, NotLeader),
        (adapter.DISCARDED, NotLeader),
        (adapter.UNKNOWN_OUTCOME, OutcomeUnknown),
        # The library's "leader changed", after which the entry may still be applied.
        (5, OutcomeUnknown),
    ],
)
async def test_library_result_codes_map_to_errors(reason, outcome):
    node = ConsensusNode(Cluster(size=1).config("n1"), ListMachine(), rng=random.Random(1))
    future = asyncio.get_running_loop().create_future()
    node._resolve(future, None, reason)
    assert isinstance(future.exception(), outcome)


async def test_a_transfer_without_a_peer_fails_at_once():
    async with running_cluster(size=1) as nodes:
        leader = await nodes.wait_for_leader()
        with pytest.raises(TransferFailed):
            await leader.transfer_leadership()


async def test_listeners_are_notified_of_leadership_and_applied_steps():
    created = Cluster(size=1)
    leadership_changes, applied = [], []
    node = ConsensusNode(created.config("n1"), ListMachine(), rng=random.Random(3))
    node.on_leadership = lambda is_leader, term: leadership_changes.append((is_leader, term))
    node.on_applied = applied.append
    await node.start()
    await until(lambda: leadership_changes)
    assert leadership_changes == [(True, 1)]
    assert node.status().applied_index >= 2  # the entry that begins its leadership
    before = len(applied)
    await asyncio.gather(*[node.propose(b"x") for _ in range(100)])
    assert len(applied) - before <= 3  # one notification per step, not per entry
    assert applied[-1] == 102  # a placeholder, the no-op and 100 proposals
    assert applied == sorted(set(applied))
    await node.stop()


async def test_a_listener_that_raises_stops_nothing(caplog):
    async with running_cluster(size=1) as nodes:
        leader = await nodes.wait_for_leader()

        def raising(_index):
            raise ValueError("listener")

        leader.on_applied = raising
        assert await leader.propose(b"a") == 1
        assert await leader.propose(b"b") == 2
        assert any("listener_raised" in r.message for r in caplog.records)


async def test_a_fatal_error_is_reported_once():
    async with running_cluster(size=1) as nodes:
        leader = await nodes.wait_for_leader()
        fatal_errors = []
        leader.on_fatal = fatal_errors.append
        leader._raft.fail("first")
        leader._raft.fail("second")
        await until(lambda: fatal_errors)
        with pytest.raises(OutcomeUnknown, match="first"):
            await leader.propose(b"x")
        assert fatal_errors == ["first"]


async def test_a_member_waiting_for_peers_reports_quarantine():
    created = Cluster(size=3)
    await created.start_node("n1")
    try:
        await asyncio.sleep(0.3)
        status = created.nodes["n1"].status()
        assert (status.role, status.leader, status.term) == ("quarantined", None, 0)
        assert status.leader_contact_age_s is None
    finally:
        await created.stop_node("n1")


async def test_the_bootstrap_setting_starts_a_cluster_without_the_third_member():
    created = Cluster(size=3)
    try:
        await created.start_node("n1", bootstrap=True)
        await created.start_node("n2")
        leader = await created.wait_for_leader()
        assert await leader.propose(b"a") == 1
        late = await created.start_node("n3")
        await until(lambda: late.status().role == "follower")
        assert created.machines["n3"].values == ["a"]
    finally:
        await asyncio.gather(*[node.stop() for node in created.nodes.values()])


async def test_a_large_state_reaches_an_empty_member_in_chunks():
    async with running_cluster(compaction_min_entries=20) as nodes:
        leader = await nodes.wait_for_leader()
        for _ in range(30):
            await leader.propose(os.urandom(100_000).hex().encode())
        # Hex compresses to half of its size.
        await until(lambda: leader.status().snapshot_bytes > 1_500_000)
        follower = nodes.followers()[0].config.name
        await nodes.stop_node(follower)
        returned = await nodes.start_node(follower)
        await until(lambda: returned.status().role == "follower")
        await until(lambda: len(nodes.machines[follower].values) == 30)
        assert nodes.machines[follower].values == nodes.machines[leader.config.name].values
        assert returned.status().snapshot_index > 1
        assert returned.status().snapshot_age_s is not None


async def test_leader_status_includes_its_peers():
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        await leader.propose(b"a")
        # A placeholder, the leader's no-op and the proposal.
        await until(lambda: {p.match_index for p in leader.status().peers} == {3})
        leader.set_cluster_id("c1")
        status = leader.status()
        assert status.cluster_id == "c1"
        assert (status.commit_index, status.applied_index, status.log_entries) == (3, 3, 3)
        assert status.leader_contact_age_s < 0.5
        for peer in status.peers:
            assert peer.connected
            assert not peer.quarantined
            assert peer.address == nodes.addresses[peer.name]
            assert peer.api_url == f"http://{peer.name}.example"
            assert peer.last_heard_age_s < 1.0
        follower = nodes.followers()[0].status()
        assert [peer.match_index for peer in follower.peers] == [None, None]
        assert follower.leader_contact_age_s < 1.0


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"peers": {"n2": "127.0.0.1:1"}}, "not among its peers"),
        ({"election_timeout_s": (0.5, 0.5)}, "election_timeout_s"),
        ({"fallback_timeout_s": 0.5}, "fallback_timeout_s: must be below"),
        ({"fallback_timeout_s": 0.1}, "fallback_timeout_s: must exceed"),
        ({"ping_interval_s": 0.2}, "ping_interval_s"),
        ({"link_dead_after_s": 0.1}, "link_dead_after_s"),
        ({"tick_interval_s": 0.0}, "tick_interval_s"),
        ({"compaction_min_entries": 100_001}, "compaction_min_entries"),
    ],
    ids=str,
)
def test_invalid_settings_are_rejected_with_a_reason(changes, problem):
    fields = {"name": "n1", "peers": {"n1": "127.0.0.1:1"}, "api_url": "", **changes}
    with pytest.raises(ConsensusError, match=problem):
        ConsensusNode(ConsensusConfig(**fields), ListMachine(), rng=random.Random(1))


def test_all_wrong_settings_are_reported_at_once():
    config = ConsensusConfig(
        name="n1", peers={}, api_url="", tick_interval_s=9.0, compaction_min_entries=1
    )
    assert len(check_config(config)) == 3  # peers, tick interval and compaction size
