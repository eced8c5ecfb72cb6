"""The `quarantine` patch: a node that starts empty must not contradict its forgotten votes.

Until it is admitted, such a node does not vote. It sends `rejoin` with a nonce that identifies its
new state. Each `rejoin_ack` gives the peer's term, its nonce (`own`), the nonces that it knows
(`views`) and whether it is `fresh` (still at term 0). The node is admitted when it has caught up
with a leader, or when all members are fresh and found a cluster (`proceed` lists the founders).

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. `next_node_idx`
is the acknowledgement of an append.

`follow` delivers an append from a leader, with entries built by `entry(index, term)`. `lead` makes
n1 the leader. `sent` returns the matching messages, and empties the whole outbox.
"""

import logging

import pytest

from coordinator.consensus import Membership
from coordinator.consensus.patches.quarantine import UNREACHABLE_AFTER_S, Quarantine
from tests.consensus.harness import Harness, entry


def nonce_of(harness):
    (nonce,) = {m["nonce"] for m in harness.sent(kind="rejoin")}
    return nonce


def receive_rejoin_ack(
    harness, peer, nonce, *, term=5, fresh=False, admitted=True, views=None, own=None
):
    own = own or f"{peer}-start"
    harness.receive(
        peer,
        "rejoin_ack",
        nonce=nonce,
        own=own,
        term=term,
        fresh=fresh,
        admitted=admitted,
        views=views or {},
    )


def empty_node(*without, **settings):
    """Return a quarantined n1 and its nonce."""
    harness = Harness(*without, admitted=False, **settings)
    harness.advance(0.2)
    return harness, nonce_of(harness)


def request_vote(harness, term=6):
    """Ask for a vote as n2, and return the votes that n1 sent."""
    harness.receive("n2", "request_vote", term=term, last_log_index=9, last_log_term=5)
    return harness.sent("n2", "response_vote")


def test_an_empty_node_gives_no_vote():
    harness, _ = empty_node()
    assert request_vote(harness) == []
    assert harness.engine.term == 0


def test_without_quarantine_an_empty_node_votes_at_once():
    harness = Harness("quarantine")
    assert len(request_vote(harness)) == 1


def test_an_empty_node_never_campaigns():
    harness, _ = empty_node()
    harness.advance(20)
    assert harness.engine.term == 0
    assert harness.sent(kind="pre_vote") == []


def test_nothing_is_acknowledged_until_every_member_has_replied():
    harness, nonce = empty_node()
    receive_rejoin_ack(harness, "n2", nonce)
    harness.follow(term=5, entries=[entry(2, 5)])
    assert harness.sent("n2", "next_node_idx") == []
    receive_rejoin_ack(harness, "n3", "another start")  # a reply to another nonce does not count
    harness.follow(term=5, entries=[entry(2, 5)])
    assert harness.sent("n2", "next_node_idx") == []
    receive_rejoin_ack(harness, "n3", nonce)
    harness.follow(term=5, entries=[entry(2, 5)])
    assert len(harness.sent("n2", "next_node_idx")) == 1


def test_a_replaced_members_reply_is_requested_again():
    """The old n3 replied, but its replacement may since have received this node's vote."""
    harness, nonce = empty_node()
    receive_rejoin_ack(harness, "n3", nonce, term=4)
    harness.raft.members_moved("", ["n3"])
    receive_rejoin_ack(harness, "n2", nonce)
    harness.follow(term=5, entries=[entry(2, 5)])
    assert harness.sent("n2", "next_node_idx") == []
    receive_rejoin_ack(harness, "n3", nonce, term=6)
    assert harness.engine.term == 6


def test_another_members_change_of_address_is_stored_and_does_not_restart_quarantine():
    harness = caught_up_node()
    harness.follow(term=5, prev=(3, 5), commit=3)
    harness.step()
    harness.raft.members_moved("kept", ["n3"])  # "kept" stands for the serialised moves
    assert not harness.raft.is_quarantined
    assert harness.engine.log.notes["moved"] == "kept"


def test_the_answer_of_a_member_in_quarantine_does_not_count():
    harness, nonce = empty_node()
    receive_rejoin_ack(harness, "n2", nonce)
    receive_rejoin_ack(harness, "n3", nonce, admitted=False)
    harness.follow(term=5, entries=[entry(2, 5)])
    assert harness.sent("n2", "next_node_idx") == []


def test_the_highest_replied_term_is_adopted_and_lower_leaders_are_refused():
    harness, nonce = empty_node()
    receive_rejoin_ack(harness, "n2", nonce, term=5)
    # n3 was a candidate in term 6, and may have this node's vote.
    receive_rejoin_ack(harness, "n3", nonce, term=6)
    assert harness.engine.term == 6
    harness.follow(term=5, leader="n2", entries=[entry(2, 5)])
    assert harness.engine.last_index == 1
    assert harness.sent("n2", "next_node_idx") == []


def caught_up_node():
    """A quarantined n1 that follows n2 in term 5. Entry 3, of that term, is not committed yet."""
    harness, nonce = empty_node()
    for peer in ("n2", "n3"):
        receive_rejoin_ack(harness, peer, nonce)
    harness.follow(term=5, entries=[entry(2, 4), entry(3, 5)], commit=2)
    harness.step()
    return harness


def test_a_node_stays_in_quarantine_until_an_entry_of_the_leaders_own_term_is_applied():
    harness = caught_up_node()
    assert harness.raft.is_quarantined  # entry 2 is of an older term
    harness.follow(term=5, prev=(3, 5), commit=3)
    assert harness.raft.is_quarantined  # not applied yet
    harness.step()
    assert not harness.raft.is_quarantined
    assert harness.machine.values == ["x", "x"]


def test_a_rejoined_node_does_not_vote_in_the_current_term():
    harness = caught_up_node()
    harness.follow(term=5, prev=(3, 5), commit=3)
    harness.step()
    harness.sent()
    harness.advance(2)
    assert request_vote(harness, term=5) == []
    assert len(request_vote(harness, term=6)) == 1


def test_probes_are_not_answered_in_quarantine():
    harness = caught_up_node()
    harness.receive("n2", "probe", id=1, term=5)
    assert harness.sent("n2", "probe_ack") == []
    harness.follow(term=5, prev=(3, 5), commit=3)
    harness.step()
    harness.receive("n2", "probe", id=2, term=5)
    assert [m["id"] for m in harness.sent("n2", "probe_ack")] == [2]


def test_a_new_nonce_resets_the_peers_match_index():
    harness = Harness(admitted=False)
    harness.raft.is_quarantined = False
    harness.lead()
    assert harness.match("n2") == 2  # the leader's no-op
    harness.receive("n2", "rejoin", nonce="new life", views={})
    assert harness.match("n2") == 0
    (reply,) = harness.sent("n2", "rejoin_ack")
    assert (reply["nonce"], reply["term"], reply["admitted"]) == (
        "new life",
        harness.engine.term,
        True,
    )


def receive_fresh_acks(harness, nonce, peers=("n2", "n3"), known=("n2", "n3")):
    """Deliver replies from fresh `peers`, which know the nonces of n1 and of `known`."""
    views = {"n1": nonce, **{peer: f"{peer}-start" for peer in known}}
    for peer in peers:
        receive_rejoin_ack(harness, peer, nonce, term=0, fresh=True, admitted=False, views=views)


def test_a_cluster_is_bootstrapped_once_all_members_are_fresh_and_know_each_other():
    harness, nonce = empty_node()
    receive_fresh_acks(harness, nonce)
    assert not harness.raft.is_quarantined
    (proceed,) = harness.sent("n3", "proceed")
    assert proceed["nonces"] == {"n1": nonce, "n2": "n2-start", "n3": "n3-start"}


@pytest.mark.parametrize(
    ("peers", "known"),
    [(("n2",), ("n2", "n3")), (("n2", "n3"), ("n2",))],
    ids=["one is missing", "they do not know each other"],
)
def test_bootstrap_is_blocked_by_an_unmet_condition(peers, known):
    harness, nonce = empty_node()
    receive_fresh_acks(harness, nonce, peers, known)
    assert harness.raft.is_quarantined


def test_a_member_with_state_prevents_bootstrap():
    harness, nonce = empty_node()
    receive_fresh_acks(harness, nonce, peers=("n2",))
    receive_rejoin_ack(
        harness, "n3", nonce, term=4, views={"n1": nonce, "n2": "n2-start", "n3": "n3-start"}
    )
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined


def test_only_a_listed_nonce_is_admitted_as_founder():
    harness, nonce = empty_node()
    harness.receive("n2", "proceed", nonces={"n1": "a former start", "n2": "x", "n3": "y"})
    assert harness.raft.is_quarantined
    harness.receive("n2", "proceed", nonces={"n1": nonce, "n2": "x", "n3": "y"})
    assert not harness.raft.is_quarantined


def test_a_founder_resends_the_founder_list():
    harness, nonce = empty_node()
    receive_fresh_acks(harness, nonce)
    harness.sent()
    harness.receive("n3", "rejoin", nonce="n3-start", views={})
    assert len(harness.sent("n3", "proceed")) == 1
    harness.receive("n3", "rejoin", nonce="a later start", views={})
    assert harness.sent("n3", "proceed") == []


def test_the_operators_override_bootstraps_with_a_majority():
    """The override is `--bootstrap`. It waits until the missing member is clearly unreachable."""
    harness, nonce = empty_node(bootstrap=True)
    harness.advance(UNREACHABLE_AFTER_S)
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined, "n3 is connected and has not replied"
    harness.raft.link_closed("n3")
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined, "n3 may reconnect"
    harness.advance(UNREACHABLE_AFTER_S)
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert not harness.raft.is_quarantined
    (proceed,) = harness.sent("n2", "proceed")
    assert proceed["nonces"] == {"n1": nonce, "n2": "n2-start"}


def test_the_override_does_not_bootstrap_if_a_member_has_state():
    harness, nonce = empty_node(bootstrap=True)
    receive_rejoin_ack(harness, "n3", nonce, term=4)
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined


def test_a_waiting_node_logs_its_reason_every_five_seconds(caplog):
    harness = Harness(admitted=False)
    harness.raft.link_closed("n3")
    with caplog.at_level(logging.WARNING, "coordinator.consensus"):
        harness.advance(16)
    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == 3  # after 5, 10 and 15 s
    assert all(text.startswith("bootstrap_waiting node=n1 unreachable=n3") for text in messages)


def test_a_peer_counts_as_quarantined_from_its_rejoin_until_it_reports_admission():
    harness = Harness(admitted=False)
    (quarantine,) = [patch for patch in harness.raft.patches if isinstance(patch, Quarantine)]
    assert not quarantine.peer_is_quarantined("n2")
    harness.receive("n2", "rejoin", nonce="n2-start", views={})
    assert quarantine.peer_is_quarantined("n2")
    harness.receive("n2", "admitted")
    assert not quarantine.peer_is_quarantined("n2")


def test_the_override_waits_while_a_running_member_refuses_the_link():
    harness, nonce = empty_node(bootstrap=True)
    harness.raft.link_closed("n3")
    harness.advance(UNREACHABLE_AFTER_S)
    harness.raft.link_refused()
    receive_fresh_acks(harness, nonce, peers=("n2",))
    assert harness.raft.is_quarantined


def test_a_node_that_reaches_a_member_with_state_joins_no_bootstrap():
    harness, nonce = empty_node()
    receive_rejoin_ack(harness, "n3", nonce, term=4)
    harness.receive("n2", "rejoin", nonce="n2-start", views={})
    assert [reply["fresh"] for reply in harness.sent("n2", "rejoin_ack")] == [False]


def test_replies_count_only_if_they_know_the_other_empty_member():
    """Otherwise their senders may still vote for the lost process of n5."""
    harness, nonce = empty_node()
    five = Membership(0, {f"n{number}": "h:1" for number in range(1, 6)})
    harness.raft.set_members(five, five)
    receive_rejoin_ack(harness, "n5", nonce, term=0, admitted=False)
    # n1 adopts term 5 only once the replies count.
    for known, term in (("n5-lost", 0), ("n5-start", 5)):
        for peer in ("n2", "n3", "n4"):
            receive_rejoin_ack(harness, peer, nonce, views={"n5": known})
        assert harness.engine.term == term


def test_a_recovery_vote_needs_the_current_nonce_of_every_empty_member():
    """In a recovery election, quarantined members vote too. The request lists their nonces."""
    harness, nonce = empty_node()
    harness.receive("n3", "rejoin", nonce="new", views={})
    request = {"term": 6, "last_log_index": 9, "last_log_term": 5}
    for lost in ({"n3": "new"}, {"n1": nonce, "n3": "old"}):
        harness.receive("n2", "request_vote", **request, recovery=lost)
        assert harness.sent("n2", "response_vote") == []
    harness.receive("n2", "request_vote", **request, recovery={"n1": nonce, "n3": "new"})
    assert len(harness.sent("n2", "response_vote")) == 1
