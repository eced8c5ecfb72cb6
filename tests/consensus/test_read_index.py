"""Linearizable reads on followers, with messages held back between real nodes.

A follower asks the leader for its commit index (`read_index`). The leader confirms its leadership
with a probe and replies (`read_index_ack`). Once the follower has applied that index,
`when_current` calls back with True; on failure, with False. `confirm_current` returns the same
result. One request and its reply are a round.
"""

import asyncio

import pytest

from coordinator.consensus.raft import read_index
from tests.consensus.cluster import running_cluster
from tests.waiting import until


@pytest.fixture
async def leader_and_follower(monkeypatch):
    """Two of three real nodes. Reads do not time out, unless a test sets a shorter timeout."""
    monkeypatch.setattr(read_index, "TIMEOUT_S", 30.0)
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        for follower in cluster.followers():
            await until(follower.confirm_current)
        yield leader, cluster.followers()[0]


class HeldMessages:
    """Holds back the messages of one type that a node receives from now on."""

    def __init__(self, node, kind):
        self.held = []
        self._node, self._kind = node, kind
        self._handler = node._links.handlers.get(kind, node._links._node.on_message)
        node._links.handlers[kind] = lambda *message: self.held.append(message)

    def deliver(self):
        """Deliver the held messages, and keep holding later ones."""
        while self.held:
            self._handler(*self.held.pop(0))
        self._node._step()

    def deliver_and_stop_holding(self):
        self._node._links.handlers[self._kind] = self._handler
        self.deliver()


async def test_a_read_waits_for_a_write_that_the_follower_has_not_received(leader_and_follower):
    leader, follower = leader_and_follower
    appends = HeldMessages(follower, "append_entries")
    responses = HeldMessages(follower, "read_index_ack")
    await leader.propose(b"x")
    results, applied_indexes = [], []

    def on_current(result):
        results.append(result)
        applied_indexes.append(follower.status().applied_index)

    follower.when_current(on_current)
    await until(lambda: responses.held)
    responses.deliver_and_stop_holding()
    await asyncio.sleep(0.01)  # time for a premature callback
    appends.deliver_and_stop_holding()
    assert await until(lambda: results) == [True]
    assert applied_indexes == [leader.status().applied_index]


async def test_reads_share_the_next_round_and_never_the_one_in_flight(leader_and_follower):
    _, follower = leader_and_follower
    responses = HeldMessages(follower, "read_index_ack")
    early, late = [], []
    follower.when_current(early.append)
    await until(lambda: responses.held)
    reads = [follower.when_current(late.append) for _ in range(201)]
    reads[0].forget()  # a cancelled read gets no callback, which leaves 200
    responses.deliver()
    await until(lambda: early and responses.held)
    assert early == [True]
    assert late == []
    assert len(responses.held) == 1
    responses.deliver()
    await until(lambda: late == [True] * 200)


async def test_a_leader_that_no_quorum_confirms_gives_no_index(leader_and_follower, monkeypatch):
    leader, follower = leader_and_follower
    monkeypatch.setattr(read_index, "TIMEOUT_S", 0.2)
    HeldMessages(leader, "probe_ack")
    assert await follower.confirm_current() is False


async def test_a_late_response_does_not_complete_a_later_round(leader_and_follower, monkeypatch):
    _, follower = leader_and_follower
    monkeypatch.setattr(read_index, "TIMEOUT_S", 0.2)
    responses, results = HeldMessages(follower, "read_index_ack"), []
    assert await follower.confirm_current() is False
    follower.when_current(results.append)
    await until(lambda: len(responses.held) == 2)
    responses.held.pop()  # drop this round's reply, and deliver only the one that timed out
    responses.deliver()
    assert await until(lambda: results) == [False]


async def test_a_read_fails_when_the_leader_is_lost(leader_and_follower):
    leader, follower = leader_and_follower
    requests, results = HeldMessages(leader, "read_index"), []
    follower.when_current(results.append)
    await until(lambda: requests.held)
    await leader.stop()
    assert await until(lambda: results) == [False]
