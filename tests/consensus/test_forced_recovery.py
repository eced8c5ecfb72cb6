"""Forcing a new cluster, with real journals and links. Crashes are tested in `tests/sim`."""

import fcntl
import random
import shutil

import pytest

from coordinator.consensus import ConsensusError, force_new_cluster
from tests.consensus.cluster import Cluster, Register
from tests.consensus.harness import Harness
from tests.waiting import until


async def test_the_survivor_keeps_its_state_and_rejects_old_members(tmp_path):
    created = Cluster(3)
    folders = {name: tmp_path / name for name in created.addresses}

    async def boot(name):
        return await created.boot(name, storage_dir=str(folders[name]))

    try:
        for name in created.addresses:
            await boot(name)
        leader = await created.elected()
        for node in created.nodes.values():
            node.set_cluster_id("old")
        for number in range(20):
            await leader.propose(b"%d" % number)
        await until(lambda: all(len(m.values) == 20 for m in created.machines.values()))
        for name in list(created.nodes):
            await created.kill(name)
        shutil.move(folders["n3"], tmp_path / "away")
        shutil.rmtree(folders["n2"])

        assert force(created, folders["n1"]) == "new"
        await boot("n1")
        await boot("n2")
        leader = await created.elected()
        assert await leader.propose(b"after") == 22
        await until(lambda: created.machines["n2"].values[-1:] == ["after"])
        assert created.machines["n1"].values == [*map(str, range(20)), "force", "after"]
        assert created.machines["n2"].values == created.machines["n1"].values
        created.nodes["n2"].set_cluster_id("new")  # normally done by the state machine

        shutil.move(tmp_path / "away", folders["n3"])
        fates = []
        node = await boot("n3")
        node.on_fatal = fates.append
        (event,) = await until(lambda: fates)
        assert "belongs to cluster old, but a majority of the members is in another" in event
        assert "move the directory aside, list all members in node.peers and restart" in event
        await created.kill("n3")
        shutil.rmtree(folders["n3"])
        await boot("n3")
        await until(lambda: created.machines["n3"].values == created.machines["n1"].values)
    finally:
        for name in list(created.nodes):
            await created.kill(name)


def force(nodes, folder):
    return force_new_cluster(
        nodes.config("n1", storage_dir=str(folder)),
        Register(),
        former_id="old",
        payload=lambda: b"force",
        cluster_id_of=lambda outcome: "new" if outcome == 21 else "",
        rng=random.Random(1),
    )


def test_a_journal_in_use_is_left_alone(tmp_path):
    created = Cluster(3)
    with (tmp_path / "lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(ConsensusError, match="in use by another process"):
            force(created, tmp_path)


async def test_an_old_majority_does_not_stop_a_sole_survivor(tmp_path):
    created = Cluster(3, storage_dir=str(tmp_path / "n1"))
    node = await created.boot("n1")
    try:
        node.set_cluster_id("new")
        node._raft.engine.log.note("sole", "1")
        node._on_foreign_majority()
        assert node._raft.fatal is None
        node._raft.engine.log.note("sole", "")
        node._on_foreign_majority()
        assert "belongs to cluster new" in node._raft.fatal
    finally:
        await created.kill("n1")


# Adoption.


def receive_adoption(harness, nonce, **changes):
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
    harness = Harness(admitted=False)
    harness.advance(0.2)
    (nonce,) = {m["nonce"] for m in harness.sent(kind="rejoin")}
    return harness, nonce


def request_vote(harness, peer, term=8):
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
    assert harness.engine.term == 0


def sole_survivor():
    harness = Harness(admitted=False)
    quarantine = next(patch for patch in harness.raft.patches if patch.name == "quarantine")
    harness.raft.is_quarantined = False
    quarantine._is_sole_survivor = True
    return harness


def adoptions(harness, peer, nonce):
    harness.sent()
    harness.receive(peer, "rejoin", nonce=nonce, views={})
    return [m.get("adopts", False) for m in harness.sent(peer, "rejoin_ack")]


def test_a_survivor_adopts_one_nonce_per_member_until_one_is_admitted():
    harness = sole_survivor()
    assert adoptions(harness, "n2", "first") == [True]
    assert adoptions(harness, "n2", "second") == [False]
    assert adoptions(harness, "n2", "first") == [True]
    assert adoptions(harness, "n3", "third") == [True]
    harness.receive("n3", "admitted", nonce="third")
    assert adoptions(harness, "n2", "first") == [False]
    assert harness.engine.log.notes["sole"] == ""
