"""An outvoted node gives its state to no healthy node, unless no better state is left.

n1 leads at first. Nodes compact their logs at ten entries, so a node that misses `MANY` commands
needs a snapshot.
"""

import pytest

from coordinator.consensus.patches.withhold_snapshot import DENIAL_S
from tests.sim.checker import Violation
from tests.sim.manual_cluster import ManualCluster
from tests.sim.outvoted import OutvotedScenario, OutvotingCluster, run_seed

pytestmark = pytest.mark.heavy

MANY = range(1, 31)


class Cluster(OutvotingCluster, ManualCluster):
    def hand_over_to(self, name):
        self.leader().transfer_leadership(name)
        self.run_until(lambda: self.nodes[name].raft.is_ready_leader)


def led_by_n1(**options):
    cluster = Cluster(**{"has_disks": True} | options)
    cluster.boot_all_and_settle()
    cluster.hand_over_to("n1")
    cluster.run_until_settled()
    return cluster


def without_healthy_log(outvoted=("n3",), behind=("n2",), **options):
    """Return a cluster in which only the stopped n1 and the outvoted nodes have the log."""
    cluster = led_by_n1(**options)
    for name in outvoted:
        cluster.diverge(name)
    for name in behind:
        cluster.kill(name)
    cluster.commit(*MANY)
    cluster.run_for(1.0)
    cluster.kill("n1")
    for name in behind:
        cluster.boot(name)
    return cluster


def test_a_rolling_restart_spreads_the_damage_only_without_the_patch(caplog):
    with pytest.raises(Violation, match="the outvoted n3 sends its state while n1 is away"):
        without_healthy_log(without=["withhold-snapshot"]).run_for(3.0)

    cluster = without_healthy_log()
    cluster.run_for(2 * DENIAL_S)
    assert caplog.text.count("outvoted_state_withheld node=n3 peer=n2 awaited=n1") == 1
    cluster.boot_all_and_settle()
    assert cluster.applied_numbers() == [*MANY]
    assert cluster.damaged() == {"n3"}


@pytest.mark.parametrize(
    "options", [{}, {"size": 5, "outvoted": ("n4", "n5"), "behind": ("n2", "n3")}], ids=["3", "5"]
)
def test_the_state_is_sent_once_the_last_healthy_log_is_lost(options, caplog):
    cluster = without_healthy_log(**options)
    cluster.reset_machine("n1")
    cluster.boot_all_and_settle()
    assert cluster.applied_numbers() == [*MANY]
    assert cluster.damaged() == set(cluster.names)
    assert caplog.text.count("outvoted_state_sent") == 1


def test_denials_do_not_count_after_their_node_has_stopped():
    cluster = without_healthy_log(size=5, outvoted=("n4", "n5"), behind=("n2", "n3"))
    cluster.run_for(1.5 * DENIAL_S)
    cluster.kill("n2")
    cluster.reset_machine("n1")
    cluster.boot("n1")
    cluster.run_for(2 * DENIAL_S)
    assert cluster.damaged() == {"n4", "n5"}


def test_a_leader_that_cannot_commit_still_hands_over_to_the_healthy_log():
    cluster = without_healthy_log(size=5, outvoted=("n5",), behind=("n2", "n3"))
    cluster.kill("n4")
    cluster.run_until(lambda: cluster.nodes["n5"].raft.engine.is_leader)
    cluster.boot("n4")
    cluster.run_until(lambda: cluster.nodes["n4"].raft.is_ready_leader)
    cluster.boot_all_and_settle()
    assert cluster.damaged() == {"n5"}


def test_a_quarantined_peer_that_cannot_reply_is_not_awaited():
    """Without journals, n1 may follow a leader only once n2 has left its quarantine."""
    cluster = led_by_n1(has_disks=False)
    cluster.commit(*MANY)
    cluster.hand_over_to("n3")
    cluster.run_until_settled()
    cluster.kill_and_wipe("n2")
    cluster.boot("n2")
    cluster.run_until(lambda: cluster.nodes["n2"].raft.engine.term > 0)
    cluster.diverge("n3")
    cluster.kill_and_wipe("n1")
    cluster.boot_all_and_settle()
    assert cluster.applied_numbers() == [*MANY]


def test_an_outvoted_leader_steps_down_for_a_successor_that_needs_a_recovery_election():
    cluster = led_by_n1(size=5, has_disks=False)
    cluster.commit(*MANY)
    cluster.run_until_settled()
    cluster.kill_and_wipe("n3", "n4", "n5")
    cluster.run_until(lambda: not cluster.has_leader())
    cluster.run_for(0.1)
    cluster.diverge("n1")
    cluster.nodes["n2"].raft.engine.set_election_deadline(cluster.clock("n2")() + 5.0)
    cluster.boot_all()
    cluster.run_until(lambda: cluster.nodes["n1"].raft.engine.is_leader)
    cluster.run_until_settled()
    assert cluster.damaged() == {"n1"}


def test_a_peer_that_has_the_entries_but_missed_their_commit_follows_the_log():
    cluster = led_by_n1(compaction_entries=1000)
    cluster.diverge("n3")
    # n2 stores the entries, and stops before it learns that they are committed.
    n2 = cluster.nodes["n2"].raft.engine
    last_index = n2.last_index + 3
    for number in (1, 2, 3):
        cluster.leader().propose(number)
    cluster.run_until(lambda: n2.last_index == last_index)
    cluster.run_for(0.0)
    cluster.kill("n2")
    cluster.run_for(1.0)
    cluster.nodes["n3"].compact()
    cluster.run_for(1.0)
    cluster.commit(4, 5)
    assert n2.commit_index < cluster.nodes["n3"].raft.engine.first_index <= last_index
    cluster.kill("n1")
    cluster.boot("n2")
    cluster.run_until(lambda: cluster.nodes["n2"].raft.is_ready_leader)
    assert cluster.nodes["n2"].machine.applied_numbers == [1, 2, 3, 4, 5]
    assert cluster.damaged() == {"n3"}


def test_a_late_denial_does_not_cut_off_a_peer_that_follows_the_log():
    cluster = led_by_n1()
    cluster.commit(*MANY)
    cluster.run_for(1.0)
    cluster.kill("n3")
    cluster.diverge("n1")
    cluster.diverge("n2")  # so that n1 keeps the leadership
    cluster.run_for(0.1)
    raft = cluster.leader().raft
    denial = {"type": "next_node_idx", "next_node_idx": 2, "reset": True, "success": False}
    raft.receive("n2", denial | {"stamp": raft.engine.term})
    cluster.commit(100)
    assert cluster.last_resorts == 0


@pytest.mark.long
@pytest.mark.usefixtures("no_logging")
@pytest.mark.timeout(600)
def test_random_faults_spread_damage_only_as_a_last_resort():
    last_resorts = 0
    for seed in range(40):
        scenario = OutvotedScenario(seed)
        assert scenario.run().violation is None, seed
        last_resorts += scenario.cluster.last_resorts
    assert last_resorts > 0
    violations = (run_seed(seed, ["withhold-snapshot"]).violation or "" for seed in range(40))
    assert any("sends its state" in violation for violation in violations)
