"""Forced recovery: the only surviving member turns its journal into a new cluster.

`Cluster` runs real nodes on loopback. Their state machine is a list of values, and a write returns
its position in that list, from 1. The survivor's journal (its Raft state on disk) has the note
`sole` until a second member has the state. `tests/sim` covers crashes during the procedure.
"""

import fcntl
import random
import shutil

import pytest

from coordinator.consensus import ConsensusError, force_new_cluster
from tests.consensus.cluster import Cluster, ListMachine
from tests.waiting import until

OLD_VALUE_COUNT = 20


def force_new_cluster_on_n1(cluster, folder):
    """Convert the journal of n1, and return the new cluster id.

    `force_new_cluster` commits `payload`, and derives the id from the result of applying it. Here
    that result is the position of "force" in the list, and the id is "new" only if it comes right
    after the old values.
    """
    return force_new_cluster(
        cluster.config("n1", storage_dir=str(folder)),
        ListMachine(),
        former_id="old",
        payload=lambda: b"force",
        cluster_id_of=lambda position: "new" if position == OLD_VALUE_COUNT + 1 else "",
        rng=random.Random(1),
    )


@pytest.mark.heavy
async def test_the_survivor_keeps_its_state_and_rejects_old_members(tmp_path):
    cluster = Cluster(size=3)
    folders = {name: tmp_path / name for name in cluster.addresses}

    async def start_node(name):
        return await cluster.start_node(name, storage_dir=str(folders[name]))

    async with cluster:
        # Three members commit values and stop.
        for name in cluster.addresses:
            await start_node(name)
        leader = await cluster.wait_for_leader()
        for node in cluster.nodes.values():
            node.set_cluster_id("old")
        for number in range(OLD_VALUE_COUNT):
            await leader.propose(b"%d" % number)
        await cluster.wait_until_all_have_applied(OLD_VALUE_COUNT)
        await cluster.stop_all()
        shutil.move(folders["n3"], tmp_path / "away")  # n3 returns later with this old journal
        shutil.rmtree(folders["n2"])

        # n1 founds a new cluster from its journal, and the empty n2 gets the state from it.
        assert force_new_cluster_on_n1(cluster, folders["n1"]) == "new"
        await start_node("n1")
        await start_node("n2")
        leader = await cluster.wait_for_leader()
        assert await leader.propose(b"after") == OLD_VALUE_COUNT + 2
        await until(lambda: cluster.machines["n2"].values[-1:] == ["after"])
        assert cluster.machines["n1"].values == [
            *map(str, range(OLD_VALUE_COUNT)),
            "force",
            "after",
        ]
        assert cluster.machines["n2"].values == cluster.machines["n1"].values
        cluster.nodes["n2"].set_cluster_id("new")  # normally done by the state machine

        # n3 is refused with its old journal, and joins once it starts empty.
        shutil.move(tmp_path / "away", folders["n3"])
        fatal_errors = []
        node = await start_node("n3")
        node.on_fatal = fatal_errors.append
        (fatal_error,) = await until(lambda: fatal_errors)
        assert "belongs to cluster old, but a majority of the members is in another" in fatal_error
        assert "move the directory aside, list all members in node.peers and restart" in fatal_error
        await cluster.stop_node("n3")
        shutil.rmtree(folders["n3"])
        await start_node("n3")
        await until(lambda: cluster.machines["n3"].values == cluster.machines["n1"].values)


def test_a_journal_in_use_is_left_alone(tmp_path):
    cluster = Cluster(size=3)
    with (tmp_path / "lock").open("w") as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        with pytest.raises(ConsensusError, match="in use by another process"):
            force_new_cluster_on_n1(cluster, tmp_path)


async def test_an_old_majority_does_not_stop_a_sole_survivor(tmp_path):
    """A node normally stops if most members are in another cluster, but not while it is `sole`."""
    async with Cluster(size=3, storage_dir=str(tmp_path / "n1")) as cluster:
        node = await cluster.start_node("n1")
        node.set_cluster_id("new")
        node._raft.engine.log.note("sole", "1")
        node._on_foreign_majority()  # a majority reports another cluster id
        assert node._raft.fatal is None
        node._raft.engine.log.note("sole", "")  # clears the note
        node._on_foreign_majority()
        assert "belongs to cluster new" in node._raft.fatal
