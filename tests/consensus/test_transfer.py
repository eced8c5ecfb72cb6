"""A leader transfers its leadership to a follower, and holds proposals back meanwhile.

`running_cluster()` starts real nodes on loopback. Their state machine is a list of values, and
`propose` returns the value's position, from 1.
"""

import asyncio

import pytest

from coordinator.consensus import NotLeader, TransferFailed
from coordinator.consensus.raft import transfer as transfer_module
from tests.consensus.cluster import running_cluster
from tests.waiting import until


async def test_a_leadership_is_transferred_to_a_caught_up_follower():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        await leader.propose(b"a")
        target = await leader.transfer_leadership()
        assert target != leader.config.name
        successor = await cluster.wait_for_leader()
        assert successor.config.name == target
        assert await successor.propose(b"b") == 2


@pytest.mark.parametrize("position", [0, 1])
async def test_an_outvoted_follower_is_chosen_last(position):
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        outvoted, healthy = cluster.followers()[position], cluster.followers()[1 - position]
        leader.outvoted_peers = frozenset([outvoted.config.name])
        await leader.propose(b"a")
        await until(lambda: leader.plan_transfer() == healthy.config.name)
        await healthy.stop()
        await until(lambda: leader.plan_transfer() == outvoted.config.name)


async def test_proposals_wait_for_a_transfer_and_then_name_the_new_leader():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        transfer = asyncio.create_task(leader.transfer_leadership())
        await asyncio.sleep(0)  # the transfer starts
        late = [asyncio.create_task(leader.propose(b"x")) for _ in range(20)]
        target = await transfer
        for error in await asyncio.gather(*late, return_exceptions=True):
            assert isinstance(error, NotLeader)
            assert error.leader == target


async def test_a_transfer_goes_only_to_the_requested_target():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        for invalid in ("n9", leader.config.name):
            with pytest.raises(TransferFailed):
                await leader.transfer_leadership(invalid)
        target = cluster.followers()[1].config.name
        assert await leader.transfer_leadership(target) == target
        with pytest.raises(NotLeader):
            await leader.transfer_leadership()


async def test_a_second_transfer_fails_and_stopping_aborts_the_first():
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        leader._raft.offer_leadership = lambda _peer: False  # as if no follower ever caught up
        first = asyncio.create_task(leader.transfer_leadership())
        await asyncio.sleep(0.02)  # the transfer starts
        with pytest.raises(TransferFailed, match="in progress"):
            await leader.transfer_leadership()
        waiting = asyncio.create_task(leader.propose(b"x"))
        await asyncio.sleep(0.02)  # the proposal is now held back
        await cluster.stop_node(leader.config.name)
        with pytest.raises(NotLeader):
            await waiting
        with pytest.raises(TransferFailed):
            await first


async def test_proposals_resume_after_a_failed_transfer(monkeypatch):
    monkeypatch.setattr(transfer_module, "TRANSFER_TIMEOUT_S", 0.2)
    async with running_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        leader._raft.offer_leadership = lambda _peer: False  # as if no follower ever caught up
        transfer = asyncio.create_task(leader.transfer_leadership())
        await asyncio.sleep(0)  # the transfer starts
        waiting = asyncio.create_task(leader.propose(b"x"))
        with pytest.raises(TransferFailed):
            await transfer
        assert await waiting == 1


async def test_a_transfer_without_a_peer_fails_at_once():
    async with running_cluster(size=1) as cluster:
        leader = await cluster.wait_for_leader()
        with pytest.raises(TransferFailed):
            await leader.transfer_leadership()
