"""A node's journal remembers its quarantine across restarts, and outdated journals are detected.

A node that starts empty is *quarantined*: it may not vote until it is admitted. It sends `rejoin`
with a nonce that identifies its new state. In a new cluster, `proceed` lists the nonces of the
founding members and admits them. An admitted node announces its nonce in `admitted`. A journal (a
node's Raft state on disk) is *outdated* if its node has since run with another nonce.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Its `engine` is
the Raft library's object, with the term and the log. A second `Harness` on the same `SimDisk` is a
restart. With another `seed`, it would draw another nonce. `raft.fatal` is the reason why the node
must exit. In a message, `stamp` is the sender's term.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

from tests.consensus.harness import Harness, entry
from tests.consensus.rejoin import receive_rejoin_ack, start_quarantined_member, take_rejoin_nonce
from tests.sim.disk import SimDisk


def receive_founder_list(harness, own_nonce):
    nonces = {"n1": own_nonce, "n2": "n2-nonce", "n3": "n3-nonce"}
    harness.receive("n2", "proceed", nonces=nonces, stamp=0)


def start_founder(disk):
    """Start n1 and admit it as a founder, which knows the nonces of the other two."""
    harness, nonce = start_quarantined_member(disk=disk)
    receive_founder_list(harness, nonce)
    harness.step()
    harness.discard_sent()
    return harness


def test_only_an_empty_journal_needs_quarantine():
    disk = SimDisk("n1")
    harness, nonce = start_quarantined_member(disk=disk)
    assert harness.raft.is_quarantined
    receive_founder_list(harness, nonce)
    assert not harness.raft.is_quarantined
    harness.step()
    restarted = Harness(disk=disk, with_quarantine=True, seed=2)
    assert not restarted.raft.is_quarantined
    disk.wipe()
    assert Harness(disk=disk, with_quarantine=True, seed=3).raft.is_quarantined


def test_an_interrupted_bootstrap_resumes_after_a_full_restart():
    disk = SimDisk("n1")
    _, nonce = start_quarantined_member(disk=disk)
    # n2 listed this node as a founder, but all were killed before it was informed.
    restarted = Harness(disk=disk, with_quarantine=True, seed=2)
    restarted.step()
    assert take_rejoin_nonce(restarted) == nonce
    receive_founder_list(restarted, nonce)
    assert not restarted.raft.is_quarantined


def test_a_restarted_founder_resends_the_founder_list():
    disk = SimDisk("n1")
    harness, nonce = start_quarantined_member(disk=disk)
    receive_founder_list(harness, nonce)
    harness.step()
    restarted = Harness(disk=disk, with_quarantine=True, seed=2)
    restarted.receive("n3", "rejoin", nonce="n3-nonce", views={}, stamp=0)
    restarted.step()
    (founder_list,) = restarted.take_sent("n3", "proceed")
    assert founder_list["nonces"]["n1"] == nonce


def test_a_quarantined_journal_stays_quarantined_after_a_restart():
    disk = SimDisk("n1")
    harness, nonce = start_quarantined_member(disk=disk)
    # Both peers reply as members of an existing cluster, so n1 must catch up first.
    for peer in ("n2", "n3"):
        receive_rejoin_ack(harness, peer, nonce, term=7)
    harness.receive_append(term=7, entries=[entry(index=2, term=7)])
    harness.step()
    assert disk.load().term == 7
    restarted = Harness(disk=disk, with_quarantine=True, seed=2)
    assert restarted.raft.is_quarantined
    assert restarted.engine.term == 7
    assert restarted.log_terms_by_index() == {1: 0, 2: 7}
    restarted.receive_vote_request("n3", term=7)
    restarted.step()
    assert restarted.take_voted_terms() == []


def test_a_peer_with_an_outdated_journal_is_ignored_until_it_restarts_empty():
    disk = SimDisk("n1")
    start_founder(disk)
    harness = Harness(disk=disk, with_quarantine=True)  # it reads the founders' nonces from disk
    harness.step()
    harness.receive("n2", "admitted", nonce="n2-nonce", stamp=0)
    harness.receive("n3", "admitted", nonce="outdated-nonce", stamp=0)
    harness.receive_vote_request("n3", term=5)
    harness.step()
    assert harness.take_voted_terms() == []
    harness.receive_vote_request("n2", term=6)
    harness.step()
    assert harness.take_voted_terms() == [6]
    harness.raft.link_closed("n3")
    harness.raft.link_opened("n3")
    harness.receive("n3", "rejoin", nonce="new-nonce", views={}, stamp=0)  # it restarted empty
    harness.step()
    assert harness.take_sent("n3", "rejoin_ack")


def test_a_peer_with_an_outdated_journal_is_notified():
    harness = start_founder(SimDisk("n1"))
    harness.receive("n3", "admitted", nonce="outdated-nonce", stamp=0)
    harness.step()
    assert harness.take_sent("n3", "outdated")


def test_a_node_that_a_majority_calls_outdated_exits_with_advice():
    disk = SimDisk("n1")
    harness = start_founder(disk)
    harness.receive("n2", "outdated", stamp=0)
    harness.step()
    assert harness.raft.fatal is None  # n2 may be the outdated one
    harness.receive("n3", "outdated", stamp=0)
    reason = harness.raft.fatal
    assert f"{disk.path} is outdated: this node has since run with other state" in reason
    assert "move the directory aside" in reason


def test_the_first_message_on_a_link_carries_the_nonce():
    disk = SimDisk("n1")
    harness = start_founder(disk)
    harness.raft.link_closed("n2")
    harness.raft.link_opened("n2")
    harness.step()
    (first, *_) = harness.take_sent("n2")
    assert (first["type"], first["nonce"]) == ("admitted", disk.notes["nonce"])
