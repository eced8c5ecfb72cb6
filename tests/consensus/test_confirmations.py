"""A node confirms its leadership by a round of probes that a majority acknowledges.

`running_cluster()` starts three real nodes on loopback. `when_confirmed(callback)` passes the
confirmed term or an error to the callback; `patience_s` lets the request wait for others to share
its round. Those callbacks may use `NOTIFY_BUDGET_S` per *turn*, one iteration of the event loop.
"""

import asyncio
import time
from collections import Counter, defaultdict
from unittest.mock import Mock

import pytest

from coordinator.consensus import (
    ConsensusError,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProbeTimeout,
)
from coordinator.consensus.raft.confirmations import NOTIFY_BUDGET_S, Confirmations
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
        assert leader.status().leader_contact_age_s > 0  # lets NodeBehind fire for it


async def test_many_callers_share_few_probes_and_all_get_the_term():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        terms = await asyncio.gather(*[leader.confirm_leadership() for _ in range(500)])
        assert set(terms) == {leader.status().term}
        assert probe_round_count(leader) <= 3


async def test_slow_confirmation_callbacks_do_not_block_the_loop(monkeypatch):
    monkeypatch.setattr(f"{Confirmations.__module__}.LATE_S", 60.0)  # even on a busy machine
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


async def test_the_backlog_is_the_wait_of_the_oldest_undelivered_result():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        backlogs_s = []

        def on_confirmed(_result):
            time.sleep(0.01)
            backlogs_s.append(leader.confirmation_backlog_s)

        for _ in range(5):
            leader.when_confirmed(on_confirmed, patience_s=0.05)
        await until(lambda: len(backlogs_s) == 5)
        assert backlogs_s[3] >= 0.04
        assert leader.confirmation_backlog_s == 0.0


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


class Backlog:
    """Confirmed requests that wait for delivery, on a clock that only work advances."""

    def __init__(self, callback_s: float) -> None:
        self.raft = Mock(now=0.0)
        self.raft.confirm.side_effect = lambda complete, _by_s: complete(1)
        self.raft.probe.due_s.return_value = None
        self.confirmations = Confirmations(self.raft, lambda: self.raft.now, lambda: None)
        self.results: list[tuple[str, int | ConsensusError]] = []
        self._callback_s = callback_s

    def add(self, name: str, count: int) -> None:
        def on_confirmed(result: int | ConsensusError) -> None:
            self.results.append((name, result))
            self.raft.now += self._callback_s

        for _ in range(count):
            self.confirmations.request(on_confirmed, timeout_s=2.0, patience_s=0.0)
        self.confirmations.notify(since=-1.0)  # after a slow step, so delivery is deferred

    async def turn(self, other_work_s: float) -> int:
        """Run one loop iteration, and return the number of callbacks in it."""
        before = len(self.results)
        self.raft.now += other_work_s
        await asyncio.sleep(0)
        return len(self.results) - before


@pytest.mark.parametrize(
    ("waited_s", "other_work_s", "callbacks"),
    [
        pytest.param(0.0, 0.005, 1, id="in time: 2 ms"),
        pytest.param(0.5, 0.005, 12, id="late: nine times the other work"),
        pytest.param(0.5, 0.3, 26, id="late: at most 0.1 s"),
        pytest.param(0.5, 0.0, 1, id="late, without other work: 2 ms"),
    ],
)
async def test_late_callbacks_get_most_of_the_loops_time(waited_s, other_work_s, callbacks):
    backlog = Backlog(callback_s=0.0039)
    backlog.add("heartbeat", 100)
    await backlog.turn(waited_s)
    assert await backlog.turn(other_work_s) == callbacks


@pytest.mark.parametrize(("waited_s", "first"), [(1.0, "old"), (2.5, "retry")])
async def test_a_retry_goes_before_requests_that_clients_have_given_up(waited_s, first):
    backlog = Backlog(callback_s=0.003)
    backlog.add("old", 100)
    backlog.raft.now += waited_s
    backlog.add("retry", 1)
    while await backlog.turn(0.001):
        pass
    assert backlog.results[0] == (first, 1)
    assert len(backlog.results) == 101


async def test_a_result_does_not_stay_queued_for_ever():
    backlog = Backlog(callback_s=0.0)
    backlog.add("old", 1)
    backlog.raft.now += 9.0
    backlog.add("new", 1)
    backlog.confirmations.expire(backlog.raft.now + 1.0)
    await backlog.turn(0.0)
    assert [(name, type(result)) for name, result in backlog.results] == [
        ("old", Overloaded),
        ("new", int),
    ]
