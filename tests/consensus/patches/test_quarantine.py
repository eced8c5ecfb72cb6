"""The `quarantine` patch: a node that starts empty must not contradict its forgotten votes.

Such a node does not vote until it is admitted. It sends `rejoin` with a nonce that identifies its
new state, and each peer replies with `rejoin_ack`. The node is admitted when it has caught up with
a leader, or when it founds a new cluster with the others.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3, whose nonces are
"n2-nonce" and "n3-nonce". `harness.engine` is the Raft library's object, with the term and the log.
In a message, `views` holds the nonces that the sender knows, and `admitted` says that the sender is
not quarantined itself.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

import logging

import pytest

from coordinator.consensus import Membership
from coordinator.consensus.patches.quarantine import UNREACHABLE_AFTER_S, Quarantine
from tests.consensus.harness import Harness, entry
from tests.consensus.rejoin import receive_rejoin_ack, start_quarantined_member

SERIALIZED_MOVES = '{"n3": [7, "new-host:1"]}'
"""Gives n3 a new address. The journal stores this text unchanged, in the note `moved`."""


def almost_caught_up_member():
    """A quarantined n1 that follows n2 in term 5. Entry 3, of that term, is not committed yet."""
    harness, nonce = start_quarantined_member()
    for peer in ("n2", "n3"):
        receive_rejoin_ack(harness, peer, nonce, term=5)
    harness.receive_append(
        term=5, entries=[entry(index=2, term=4), entry(index=3, term=5)], commit_index=2
    )
    harness.step()
    return harness


def test_an_empty_node_gives_no_vote():
    harness, _ = start_quarantined_member()
    harness.receive_vote_request("n2", term=6)
    assert harness.take_voted_terms() == []
    assert harness.engine.term == 0


def test_without_quarantine_an_empty_node_votes_at_once():
    harness = Harness(without=["quarantine"])
    harness.receive_vote_request("n2", term=6)
    assert harness.take_voted_terms() == [6]


def test_an_empty_node_never_campaigns():
    harness, _ = start_quarantined_member()
    harness.advance(20)
    assert harness.engine.term == 0
    assert harness.take_sent(kind="pre_vote") == []


def test_nothing_is_acknowledged_until_every_member_has_replied():
    harness, nonce = start_quarantined_member()
    receive_rejoin_ack(harness, "n2", nonce, term=5)
    harness.receive_append(term=5, entries=[entry(index=2, term=5)])
    assert harness.take_append_responses("n2") == []
    receive_rejoin_ack(harness, "n3", "another nonce", term=5)  # does not count
    harness.receive_append(term=5, entries=[entry(index=2, term=5)])
    assert harness.take_append_responses("n2") == []
    receive_rejoin_ack(harness, "n3", nonce, term=5)
    harness.receive_append(term=5, entries=[entry(index=2, term=5)])
    assert len(harness.take_append_responses("n2")) == 1


def test_a_replaced_members_reply_is_requested_again():
    """The old n3 replied, but its replacement may since have received this node's vote."""
    harness, nonce = start_quarantined_member()
    receive_rejoin_ack(harness, "n3", nonce, term=4)
    harness.raft.members_moved(SERIALIZED_MOVES, ["n3"])  # n3 is replaced at a new address
    receive_rejoin_ack(harness, "n2", nonce, term=5)
    harness.receive_append(term=5, entries=[entry(index=2, term=5)])
    assert harness.take_append_responses("n2") == []
    receive_rejoin_ack(harness, "n3", nonce, term=6)
    assert harness.engine.term == 6


def test_another_members_change_of_address_is_stored_and_does_not_restart_quarantine():
    harness = almost_caught_up_member()
    harness.receive_append(term=5, prev_index=3, prev_term=5, commit_index=3)
    harness.step()
    harness.raft.members_moved(SERIALIZED_MOVES, ["n3"])
    assert not harness.raft.is_quarantined
    assert harness.engine.log.notes["moved"] == SERIALIZED_MOVES


def test_the_reply_of_a_member_in_quarantine_does_not_count():
    harness, nonce = start_quarantined_member()
    receive_rejoin_ack(harness, "n2", nonce, term=5)
    receive_rejoin_ack(harness, "n3", nonce, admitted=False, term=5)
    harness.receive_append(term=5, entries=[entry(index=2, term=5)])
    assert harness.take_append_responses("n2") == []


def test_the_highest_replied_term_is_adopted_and_lower_leaders_are_refused():
    harness, nonce = start_quarantined_member()
    receive_rejoin_ack(harness, "n2", nonce, term=5)
    # n3 was a candidate in term 6, and may have this node's vote.
    receive_rejoin_ack(harness, "n3", nonce, term=6)
    assert harness.engine.term == 6
    harness.receive_append(term=5, leader="n2", entries=[entry(index=2, term=5)])
    assert harness.engine.last_index == 1
    assert harness.take_append_responses("n2") == []


def test_a_node_stays_in_quarantine_until_an_entry_of_the_leaders_own_term_is_applied():
    harness = almost_caught_up_member()
    assert harness.raft.is_quarantined  # entry 2 is of an older term
    harness.receive_append(term=5, prev_index=3, prev_term=5, commit_index=3)
    assert harness.raft.is_quarantined  # not applied yet
    harness.step()
    assert not harness.raft.is_quarantined
    assert harness.machine.values == ["x", "x"]  # the payloads of entries 2 and 3


def test_a_rejoined_node_does_not_vote_in_the_current_term():
    harness = almost_caught_up_member()
    harness.receive_append(term=5, prev_index=3, prev_term=5, commit_index=3)
    harness.step()
    harness.discard_sent()
    harness.advance(2)
    harness.receive_vote_request("n2", term=5)
    assert harness.take_voted_terms() == []
    harness.receive_vote_request("n2", term=6)
    assert harness.take_voted_terms() == [6]


def test_probes_are_not_acknowledged_in_quarantine():
    """A leader sends probes to confirm that a majority still follows it."""
    harness = almost_caught_up_member()
    harness.receive("n2", "probe", id=1, term=5)
    assert harness.take_sent("n2", "probe_ack") == []
    harness.receive_append(term=5, prev_index=3, prev_term=5, commit_index=3)
    harness.step()
    harness.receive("n2", "probe", id=2, term=5)
    assert [message["id"] for message in harness.take_sent("n2", "probe_ack")] == [2]


def test_a_new_nonce_resets_the_peers_match_index():
    harness = Harness(with_quarantine=True)
    harness.raft.is_quarantined = False
    harness.become_leader()
    assert harness.match_index_of("n2") == 2  # the leader's no-op
    harness.receive("n2", "rejoin", nonce="new nonce", views={})
    assert harness.match_index_of("n2") == 0
    (reply,) = harness.take_sent("n2", "rejoin_ack")
    assert reply["nonce"] == "new nonce"
    assert reply["term"] == harness.engine.term
    assert reply["admitted"] is True


# Founding a cluster. A member is *fresh* while it is in term 0. Normally all members must be fresh,
# but with the flag `--bootstrap` a majority is enough. A `proceed` message lists the founders.


def receive_fresh_acks(harness, nonce, peers=("n2", "n3"), known_to_peers=("n2", "n3")):
    """Deliver replies from fresh `peers`, which know the nonces of n1 and of `known_to_peers`."""
    views = {"n1": nonce, **{peer: f"{peer}-nonce" for peer in known_to_peers}}
    for peer in peers:
        receive_rejoin_ack(harness, peer, nonce, term=0, fresh=True, admitted=False, views=views)


def test_a_cluster_is_bootstrapped_once_all_members_are_fresh_and_know_each_other():
    harness, nonce = start_quarantined_member()
    receive_fresh_acks(harness, nonce)
    assert not harness.raft.is_quarantined
    (proceed,) = harness.take_sent("n3", "proceed")
    assert proceed["nonces"] == {"n1": nonce, "n2": "n2-nonce", "n3": "n3-nonce"}


@pytest.mark.parametrize(
    ("peers", "known_to_peers"),
    [(("n2",), ("n2", "n3")), (("n2", "n3"), ("n2",))],
    ids=["one is missing", "they do not know each other"],
)
def test_no_cluster_is_founded_until_all_reply_and_know_each_other(peers, known_to_peers):
    harness, nonce = start_quarantined_member()
    receive_fresh_acks(harness, nonce, peers, known_to_peers)
    assert harness.raft.is_quarantined


def test_a_member_with_state_prevents_bootstrap():
    harness, nonce = start_quarantined_member()
    receive_fresh_acks(harness, nonce, peers=("n2",))
    receive_rejoin_ack(
        harness, "n3", nonce, term=4, views={"n1": nonce, "n2": "n2-nonce", "n3": "n3-nonce"}
    )
    # A further fresh reply does not make n1 forget that n3 is in term 4.
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined


def test_only_a_listed_nonce_is_admitted_as_founder():
    harness, nonce = start_quarantined_member()
    harness.receive("n2", "proceed", nonces={"n1": "a former start", "n2": "x", "n3": "y"})
    assert harness.raft.is_quarantined
    harness.receive("n2", "proceed", nonces={"n1": nonce, "n2": "x", "n3": "y"})
    assert not harness.raft.is_quarantined


def test_a_founder_resends_the_founder_list():
    harness, nonce = start_quarantined_member()
    receive_fresh_acks(harness, nonce)
    harness.discard_sent()
    harness.receive("n3", "rejoin", nonce="n3-nonce", views={})
    assert len(harness.take_sent("n3", "proceed")) == 1
    harness.receive("n3", "rejoin", nonce="a later start", views={})
    assert harness.take_sent("n3", "proceed") == []


def test_the_bootstrap_flag_founds_a_cluster_with_a_majority():
    """`--bootstrap` waits until the missing member is clearly unreachable."""
    harness, nonce = start_quarantined_member(bootstrap=True)
    harness.advance(UNREACHABLE_AFTER_S)
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined, "n3 is connected and has not replied"
    harness.raft.link_closed("n3")
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined, "n3 may reconnect"
    harness.advance(UNREACHABLE_AFTER_S)
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert not harness.raft.is_quarantined
    (proceed,) = harness.take_sent("n2", "proceed")
    assert proceed["nonces"] == {"n1": nonce, "n2": "n2-nonce"}


def test_the_bootstrap_flag_founds_no_cluster_if_a_member_has_state():
    harness, nonce = start_quarantined_member(bootstrap=True)
    # All three know each other's nonces, so only the state of n3 is in the way.
    all_nonces = {"n1": nonce, "n2": "n2-nonce", "n3": "n3-nonce"}
    receive_rejoin_ack(harness, "n3", nonce, term=4, views=all_nonces)
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined


def test_a_waiting_node_logs_its_reason_every_five_seconds(caplog):
    harness = Harness(with_quarantine=True)
    harness.raft.link_closed("n3")
    with caplog.at_level(logging.WARNING, "coordinator.consensus"):
        harness.advance(16)
    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == 3  # after 5, 10 and 15 s
    assert all(text.startswith("bootstrap_waiting node=n1 unreachable=n3") for text in messages)


def test_a_peer_counts_as_quarantined_from_its_rejoin_until_it_reports_admission():
    harness = Harness(with_quarantine=True)
    (quarantine,) = [patch for patch in harness.raft.patches if isinstance(patch, Quarantine)]
    assert not quarantine.peer_is_quarantined("n2")
    harness.receive("n2", "rejoin", nonce="n2-nonce", views={})
    assert quarantine.peer_is_quarantined("n2")
    harness.receive("n2", "admitted")
    assert not quarantine.peer_is_quarantined("n2")


def test_the_bootstrap_flag_waits_while_a_running_member_refuses_the_link():
    harness, nonce = start_quarantined_member(bootstrap=True)
    harness.raft.link_closed("n3")
    harness.advance(UNREACHABLE_AFTER_S)
    harness.raft.link_refused()  # a rejected connection shows that n3 runs, so the wait restarts
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined


def test_a_node_that_reaches_a_member_with_state_joins_no_bootstrap():
    harness, nonce = start_quarantined_member()
    receive_rejoin_ack(harness, "n3", nonce, term=4)
    harness.receive("n2", "rejoin", nonce="n2-nonce", views={})
    assert [reply["fresh"] for reply in harness.take_sent("n2", "rejoin_ack")] == [False]


def test_replies_count_only_if_they_know_the_other_empty_member():
    """n1 and n5 have both restarted empty.

    A peer that knows only the former nonce of n5 may still vote for the process that n5 has lost.
    """
    harness, nonce = start_quarantined_member()
    five = Membership(version=0, addresses={f"n{number}": "h:1" for number in range(1, 6)})
    harness.raft.set_members(latest=five, committed=five)
    receive_rejoin_ack(harness, "n5", nonce, term=0, admitted=False)
    # n1 adopts term 5 only once the replies count.
    for peer in ("n2", "n3", "n4"):
        receive_rejoin_ack(harness, peer, nonce, term=5, views={"n5": "n5-former-nonce"})
    assert harness.engine.term == 0
    for peer in ("n2", "n3", "n4"):
        receive_rejoin_ack(harness, peer, nonce, term=5, views={"n5": "n5-nonce"})
    assert harness.engine.term == 5


def test_a_recovery_vote_needs_the_current_nonce_of_every_empty_member():
    """If too few members kept their state, quarantined ones vote too.

    The candidate must then list the nonce of each of them in the field `recovery` of its request.
    """
    harness, nonce = start_quarantined_member()
    harness.receive("n3", "rejoin", nonce="new", views={})  # n3 has restarted empty too
    request = {"term": 6, "last_log_index": 9, "last_log_term": 5}
    without_n1, with_former_n3 = {"n3": "new"}, {"n1": nonce, "n3": "old"}
    for wrong_nonces in (without_n1, with_former_n3):
        harness.receive("n2", "request_vote", **request, recovery=wrong_nonces)
        assert harness.take_sent("n2", "response_vote") == []
    harness.receive("n2", "request_vote", **request, recovery={"n1": nonce, "n3": "new"})
    assert len(harness.take_sent("n2", "response_vote")) == 1
