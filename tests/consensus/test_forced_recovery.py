"""Forced recovery: the only surviving member turns its journal into a new cluster.

A node that starts empty is quarantined: it may not vote, and sends `rejoin` with a nonce that
identifies its new state. The survivor *adopts* such nodes, which lets them vote for it alone. The
journal note `sole` is set until a second member has the state. Crashes during the procedure are
tested in `tests/sim`.

`Cluster` runs real nodes on loopback. Their state machine is a list of values, and a write returns
its position in that list, from 1. The forced recovery itself commits the value "force".
"""

import fcntl
import random
import shutil

import pytest

from coordinator.consensus import ConsensusError, force_new_cluster
from tests.consensus.cluster import Cluster, ListMachine
from tests.consensus.harness import Harness
from tests.waiting import until


async def test_the_survivor_keeps_its_state_and_rejects_old_members(tmp_path):
    members = Cluster(size=3)
    folders = {name: tmp_path / name for name in members.addresses}

    async def start_node(name):
        return await members.start_node(name, storage_dir=str(folders[name]))

    try:
        # Three members commit 20 values and stop.
        for name in members.addresses:
            await start_node(name)
        leader = await members.wait_for_leader()
        for node in members.nodes.values():
            node.set_cluster_id("old")
        for number in range(20):
            await leader.propose(b"%d" % number)
        await until(lambda: all(len(m.values) == 20 for m in members.machines.values()))
        for name in list(members.nodes):
            await members.stop_node(name)
        shutil.move(folders["n3"], tmp_path / "away")  # n3 returns later with this old journal
        shutil.rmtree(folders["n2"])

        # n1 founds a new cluster from its journal, and the empty n2 gets the state from it.
        assert force_new_cluster_on_n1(members, folders["n1"]) == "new"
        await start_node("n1")
        await start_node("n2")
        leader = await members.wait_for_leader()
        assert await leader.propose(b"after") == 22  # after 20 values and "force"
        await until(lambda: members.machines["n2"].values[-1:] == ["after"])
        assert members.machines["n1"].values == [*map(str, range(20)), "force", "after"]
        assert members.machines["n2"].values == members.machines["n1"].values
        members.nodes["n2"].set_cluster_id("new")  # normally done by the state machine

        # n3 is refused with its old journal, and joins once it starts empty.
        shutil.move(tmp_path / "away", folders["n3"])
        fatal_errors = []
        node = await start_node("n3")
        node.on_fatal = fatal_errors.append
        (event,) = await until(lambda: fatal_errors)
        assert "belongs to cluster old, but a majority of the members is in another" in event
        assert "move the directory aside, list all members in node.peers and restart" in event
        await members.stop_node("n3")
        shutil.rmtree(folders["n3"])
        await start_node("n3")
        await until(lambda: members.machines["n3"].values == members.machines["n1"].values)
    finally:
        for name in list(members.nodes):
            await members.stop_node(name)


def force_new_cluster_on_n1(nodes, folder):
    """Return the new cluster id. It is "new" only if the command follows the 20 old values."""
    return force_new_cluster(
        nodes.config("n1", storage_dir=str(folder)),
        ListMachine(),
        former_id="old",
        payload=lambda: b"force",
        cluster_id_of=lambda outcome: "new" if outcome == 21 else "",
        rng=random.Random(1),
    )


def test_a_journal_in_use_is_left_alone(tmp_path):
    members = Cluster(size=3)
    with (tmp_path / "lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(ConsensusError, match="in use by another process"):
            force_new_cluster_on_n1(members, tmp_path)


async def test_an_old_majority_does_not_stop_a_sole_survivor(tmp_path):
    members = Cluster(size=3, storage_dir=str(tmp_path / "n1"))
    node = await members.start_node("n1")
    try:
        node.set_cluster_id("new")
        node._raft.engine.log.note("sole", "1")
        node._on_foreign_majority()  # a majority reports another cluster id
        assert node._raft.fatal is None
        node._raft.engine.log.note("sole", "")
        node._on_foreign_majority()
        assert "belongs to cluster new" in node._raft.fatal
    finally:
        await members.stop_node("n1")


# Adoption. `Harness` runs n1 on a manual clock, and the test plays n2 and n3.


def receive_adoption(harness, nonce, **changes):
    """Deliver the reply of the survivor n2, in term 7, to the `rejoin` that carried `nonce`."""
    harness.receive(
        "n2",
        "rejoin_ack",
        nonce=nonce,
        own="survivor",
        term=7,
        fresh=False,
        admitted=True,
        views={},
        **{"adopts": True, **changes},
    )


def empty_node():
    """Return a quarantined n1 and its nonce."""
    harness = Harness(admitted=False)
    harness.advance(0.2)
    (nonce,) = {m["nonce"] for m in harness.sent(kind="rejoin")}
    return harness, nonce


def request_vote(harness, peer, term=8):
    """Ask for a vote as `peer`, and return the number of votes that n1 sent."""
    harness.receive(peer, "request_vote", term=term, last_log_index=9, last_log_term=7)
    return len(harness.sent(peer, "response_vote"))


@pytest.mark.parametrize(
    ("changes", "votes"), [({}, 1), ({"adopts": False}, 0)], ids=["adopted", "not adopted"]
)
def test_an_empty_member_votes_only_for_the_survivor_that_adopts_it(changes, votes):
    harness, nonce = empty_node()
    receive_adoption(harness, nonce, **changes)
    harness.sent()
    assert request_vote(harness, "n3") == 0
    assert request_vote(harness, "n2") == votes
    assert harness.raft.is_quarantined


def test_an_adoption_for_another_nonce_is_ignored():
    harness, _ = empty_node()
    receive_adoption(harness, "another start")
    assert request_vote(harness, "n2") == 0


def test_an_admitted_member_is_not_adopted():
    harness = Harness()
    receive_adoption(harness, "any")
    assert harness.engine.term == 0  # the reply with the survivor's term 7 was ignored


def sole_survivor():
    """Return n1 as it is after a forced recovery, before another member has the state."""
    harness = Harness(admitted=False)
    quarantine = next(patch for patch in harness.raft.patches if patch.name == "quarantine")
    harness.raft.is_quarantined = False
    quarantine._is_sole_survivor = True
    return harness


def send_rejoin(harness, peer, nonce):
    """Deliver a `rejoin` from `peer`, and return whether each reply adopts it."""
    harness.sent()
    harness.receive(peer, "rejoin", nonce=nonce, views={})
    return [m.get("adopts", False) for m in harness.sent(peer, "rejoin_ack")]


def test_a_survivor_adopts_one_nonce_per_member_until_one_is_admitted():
    harness = sole_survivor()
    assert send_rejoin(harness, "n2", "first") == [True]
    assert send_rejoin(harness, "n2", "second") == [False]
    assert send_rejoin(harness, "n2", "first") == [True]
    assert send_rejoin(harness, "n3", "third") == [True]
    harness.receive("n3", "admitted", nonce="third")
    assert send_rejoin(harness, "n2", "first") == [False]
    assert harness.engine.log.notes["sole"] == ""
