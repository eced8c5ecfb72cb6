"""Linearizable reads on followers, with messages held back between real nodes.

A follower asks the leader for its commit index (`read_index`). The leader confirms its leadership
with a probe and replies (`read_index_ack`). Once the follower has applied that index,
`when_current` calls back with True; on failure, with False. One request and its reply are a round.
"""

import asyncio

import pytest

from coordinator.consensus.raft import read_index
from tests.consensus.cluster import running_cluster
from tests.waiting import until


@pytest.fixture
async def nodes(monkeypatch):
    """Yield the leader and a follower."""
    monkeypatch.setattr(read_index, "TIMEOUT_S", 30.0)
    async with running_cluster() as nodes:
        leader = await nodes.wait_for_leader()
        for follower in nodes.followers():
            await until(follower.confirm_current)
        yield leader, nodes.followers()[0]


class MessageDelay(list):
    """The list of held-back messages of one type that a node has received."""

    def __init__(self, node, kind):
        self._node, self._kind = node, kind
        self._handler = node._links.handlers.get(kind, node._links._on_message)
        node._links.handlers[kind] = lambda *message: self.append(message)

    def deliver(self):
        """Deliver the held messages, and keep holding later ones."""
        while self:
            self._handler(*self.pop(0))
        self._node._step()

    def release(self):
        """Deliver the held messages, and stop holding."""
        self._node._links.handlers[self._kind] = self._handler
        self.deliver()


async def test_a_read_waits_for_a_write_that_the_follower_has_not_received(nodes):
    leader, follower = nodes
    appends, responses = (
        MessageDelay(follower, "append_entries"),
        MessageDelay(follower, "read_index_ack"),
    )
    await leader.propose(b"x")
    seen = []
    follower.when_current(lambda ok: seen.append((ok, follower.status().applied_index)))
    await until(lambda: responses)
    responses.release()
    await asyncio.sleep(0.01)
    appends.release()
    assert await until(lambda: seen) == [(True, leader.status().applied_index)]


async def test_reads_share_the_next_round_and_never_the_one_in_flight(nodes):
    _, follower = nodes
    responses, early, late = MessageDelay(follower, "read_index_ack"), [], []
    follower.when_current(early.append)
    await until(lambda: responses)
    reads = [follower.when_current(late.append) for _ in range(201)]
    reads[0].forget()  # a cancelled read gets no callback, which leaves 200
    responses.deliver()
    await until(lambda: early and responses)
    assert (early, late, len(responses)) == ([True], [], 1)
    responses.deliver()
    await until(lambda: late == [True] * 200)


async def test_a_leader_that_no_quorum_confirms_gives_no_index(nodes, monkeypatch):
    leader, follower = nodes
    monkeypatch.setattr(read_index, "TIMEOUT_S", 0.2)
    MessageDelay(leader, "probe_ack")
    assert await follower.confirm_current() is False


async def test_a_late_response_does_not_complete_a_later_round(nodes, monkeypatch):
    _, follower = nodes
    monkeypatch.setattr(read_index, "TIMEOUT_S", 0.2)
    responses, results = MessageDelay(follower, "read_index_ack"), []
    assert await follower.confirm_current() is False
    follower.when_current(results.append)
    await until(lambda: len(responses) == 2)
    responses.pop()  # drop this round's reply, and deliver only the one that timed out
    responses.deliver()
    assert await until(lambda: results) == [False]


async def test_a_read_fails_when_the_leader_is_lost(nodes):
    leader, follower = nodes
    requests, results = MessageDelay(leader, "read_index"), []
    follower.when_current(results.append)
    await until(lambda: requests)
    await leader.stop()
    assert await until(lambda: results) == [False]
