"""A node confirms its leadership by a round of probes that a majority acknowledges.

`running_cluster()` starts three real nodes on loopback. `when_confirmed(callback)` passes the
confirmed term or an error to the callback; `patience_s` lets the request wait for others to share
its round. Those callbacks may use `NOTIFY_BUDGET_S` per *turn*, one iteration of the event loop.
"""

import asyncio
import time
from collections import Counter, defaultdict

import pytest

from coordinator.consensus import ConsensusError, NotLeader, OutcomeUnknown, ProbeTimeout
from coordinator.consensus.raft.confirmations import NOTIFY_BUDGET_S
from tests.consensus.cluster import ListMachine, running_cluster
from tests.waiting import until


def probe_round_count(node):
    """Rounds are numbered consecutively, so the latest ID is their count."""
    return node._raft.probe._id


async def test_a_leadership_is_not_confirmed_without_a_majority():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        await cluster.stop_followers()
        with pytest.raises(ProbeTimeout):
            await leader.confirm_leadership(timeout_s=0.1)
        with pytest.raises(NotLeader):  # it steps down before the timeout
            await leader.confirm_leadership(timeout_s=5.0)
        assert leader.status().role != "leader"
        assert not leader.status().has_quorum


async def test_many_callers_share_few_probes_and_all_get_the_term():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        terms = await asyncio.gather(*[leader.confirm_leadership() for _ in range(500)])
        assert set(terms) == {leader.status().term}
        assert probe_round_count(leader) <= 3


async def test_slow_confirmation_callbacks_do_not_block_the_loop():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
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
        assert probe_round_count(leader) <= 3


async def test_no_callback_runs_in_a_turn_in_which_the_leader_applied_a_slow_entry(monkeypatch):
    turn, callback_turns, apply_turns_by_machine = 0, [], defaultdict(list)
    apply = ListMachine.apply

    def apply_slowly(machine, index, payload):
        time.sleep(2 * NOTIFY_BUDGET_S)  # the cost of releasing hundreds of shards
        apply_turns_by_machine[machine].append(turn)
        return apply(machine, index, payload)

    def on_confirmed(_result):
        callback_turns.append(turn)

    monkeypatch.setattr(ListMachine, "apply", apply_slowly)
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        apply_turns = apply_turns_by_machine[cluster.machines[leader.config.name]]
        for _ in range(5):
            callback_turns.clear()
            write = asyncio.create_task(leader.propose(b"x"))
            confirmations = [leader.when_confirmed(on_confirmed) for _ in range(3)]
            while not write.done() or len(callback_turns) < len(confirmations):
                await asyncio.sleep(0)
                turn += 1
            assert set(callback_turns).isdisjoint(apply_turns)
            await write
        assert len(apply_turns) == 5


async def test_a_completed_confirmation_does_not_time_out_in_the_queue():
    """Together, the 100 callbacks take twice the timeout."""
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        results: list[int | ConsensusError] = []

        def on_confirmed(result: int | ConsensusError) -> None:
            results.append(result)
            time.sleep(2 * NOTIFY_BUDGET_S)

        for _ in range(100):
            leader.when_confirmed(on_confirmed, timeout_s=100 * NOTIFY_BUDGET_S)
        await until(lambda: len(results) == 100)
        assert set(results) == {leader.status().term}


async def test_stopping_fails_undelivered_confirmations():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        results: list[int | ConsensusError] = []

        def on_confirmed(result: int | ConsensusError) -> None:
            results.append(result)
            time.sleep(NOTIFY_BUDGET_S)

        for _ in range(40):
            leader.when_confirmed(on_confirmed, patience_s=0.05)
        while not results:  # noqa: ASYNC110 - must end in the turn of the first callback
            await asyncio.sleep(0)
        assert len(results) < 40
        await cluster.stop_node(leader.config.name)
        assert len(results) == 40
        assert isinstance(results[-1], OutcomeUnknown)
