"""The `step-down` and `pre-vote` patches keep elections safe and rare.

A patch is one of our corrections to PySyncObj, the Raft library. `without` omits patches, to show
the defect that each corrects. `Harness` runs member n1 of three on a manual clock, and the test
plays n2 and n3. Its `engine` is the Raft library's object, with the term and the log. An append
makes its sender, by default n2, the leader that n1 follows.

`harness.advance` runs n1's timers as time passes, whereas adding to `harness.now` runs none.
"""

import pytest

from coordinator.consensus import ConsensusError
from tests.consensus.harness import TICK_S, Harness, entry

LEADER_SILENT_AFTER_S = 0.6
"""Longer than the shortest election timeout, 0.5 s."""
ELECTION_DUE_AFTER_S = 1.2
"""Longer than the longest election timeout, 1 s."""

# step-down: a leader resigns when it loses its majority or learns of a higher term.


@pytest.mark.parametrize(
    ("without", "is_leader"), [((), False), (("step-down",), True)], ids=["patched", "unpatched"]
)
def test_an_isolated_leader_steps_down_in_time_only_with_the_patch(without, is_leader):
    harness = Harness(without=without)
    harness.become_leader()
    harness.advance(harness.raft.config.fallback_timeout_s + TICK_S)
    assert harness.engine.is_leader is is_leader


@pytest.mark.parametrize(
    ("without", "expected"), [((), [3]), (("step-down",), [])], ids=["patched", "unpatched"]
)
def test_a_stale_leader_is_sent_the_higher_term_only_with_the_patch(without, expected):
    harness = Harness(without=without)
    harness.receive_append(term=3, leader="n3")
    harness.discard_sent()
    harness.receive_append(term=2, leader="n2")
    assert [message["term"] for message in harness.take_sent("n2", "higher_term")] == expected


@pytest.mark.parametrize(
    ("without", "is_leader"), [((), False), (("step-down",), True)], ids=["patched", "unpatched"]
)
def test_a_leader_steps_down_on_a_higher_term_only_with_the_patch(without, is_leader):
    harness = Harness(without=without)
    term = harness.become_leader()
    harness.receive("n2", "higher_term", term=term + 1)
    assert harness.engine.is_leader is is_leader


def test_a_higher_term_message_with_the_current_term_changes_nothing():
    harness = Harness()
    term = harness.become_leader()
    harness.receive("n2", "higher_term", term=term)
    assert harness.engine.is_leader


# pre-vote: a node asks whether it would win before it raises its term.


def test_a_node_that_cannot_win_keeps_its_term():
    harness = Harness()
    harness.receive_append(term=1)
    harness.advance(10)
    assert harness.engine.term == 1


def test_without_pre_vote_a_node_that_cannot_win_keeps_raising_its_term():
    harness = Harness(without=["pre-vote"])
    harness.receive_append(term=1)
    harness.advance(10)
    assert harness.engine.term > 5  # a new election at least once a second


def test_only_pre_votes_of_the_current_round_make_a_candidate():
    harness = Harness()
    harness.receive_append(term=1)
    harness.advance(ELECTION_DUE_AFTER_S)
    request = harness.take_sent("n2", "pre_vote")[-1]
    harness.receive("n2", "pre_vote_ok", term=request["term"], round=request["round"] - 1)
    harness.advance(TICK_S)
    assert harness.engine.term == 1
    # A new round may have started in that step.
    *_, latest_request = [request, *harness.take_sent("n2", "pre_vote")]
    harness.receive("n2", "pre_vote_ok", term=2, round=latest_request["round"])
    harness.advance(TICK_S)
    assert harness.engine.term == 2
    assert len(harness.take_sent("n3", "request_vote")) == 1


def receive_pre_vote_request(harness, *, term, last_log_index=9, last_log_term=1):
    """Deliver a request from n3, whose log is by default longer than n1's."""
    harness.receive(
        "n3",
        "pre_vote",
        term=term,
        round=4,
        last_log_index=last_log_index,
        last_log_term=last_log_term,
    )


def take_replies_to_n3(harness):
    """Return (type, term) of the messages to n3, except n1's own pre-vote requests."""
    return [
        (message["type"], message["term"])
        for message in harness.take_sent("n3")
        if message["type"] != "pre_vote"
    ]


def test_a_pre_vote_is_granted_only_without_a_live_leader():
    harness = Harness()
    harness.receive_append(term=1)
    harness.discard_sent()
    receive_pre_vote_request(harness, term=2)
    assert take_replies_to_n3(harness) == []
    harness.now += LEADER_SILENT_AFTER_S
    receive_pre_vote_request(harness, term=2)
    assert take_replies_to_n3(harness) == [("pre_vote_ok", 2)]


def campaigns_during_requests(harness, *, term, count):
    """n3 asks for a pre-vote every 0.1 s. Return whether n1 asks for its own meanwhile."""
    harness.discard_sent()
    for _ in range(count):
        receive_pre_vote_request(harness, term=term)
        harness.advance(0.1)
    return bool(harness.take_sent("n2", "pre_vote"))


@pytest.mark.parametrize("next_term", [2, 3], ids=["the leader returned", "the election failed"])
def test_a_node_yields_to_a_peer_for_one_round_of_each_election(next_term):
    harness = Harness()
    for term in (2, next_term):
        if term == 2:
            harness.receive_append(term=1)
        harness.now += ELECTION_DUE_AFTER_S
        assert not campaigns_during_requests(harness, term=term, count=4)
        assert campaigns_during_requests(harness, term=term, count=3)


def test_a_leader_grants_no_pre_vote():
    harness = Harness()
    term = harness.become_leader()
    receive_pre_vote_request(harness, term=term + 1, last_log_term=term)
    assert take_replies_to_n3(harness) == []


def test_a_pre_vote_is_not_granted_to_a_shorter_log():
    harness = Harness()
    harness.receive_append(term=1, entries=[entry(index=2, term=1), entry(index=3, term=1)])
    harness.discard_sent()
    harness.now += LEADER_SILENT_AFTER_S
    receive_pre_vote_request(harness, term=2, last_log_index=2)
    assert take_replies_to_n3(harness) == []


def test_a_stale_pre_vote_is_answered_with_the_current_term():
    harness = Harness()
    harness.receive_append(term=5)
    harness.discard_sent()
    harness.now += LEADER_SILENT_AFTER_S
    receive_pre_vote_request(harness, term=4)
    assert take_replies_to_n3(harness) == [("higher_term", 5)]


@pytest.mark.parametrize(
    ("without", "term"), [((), 1), (("pre-vote",), 2)], ids=["patched", "unpatched"]
)
def test_only_the_patch_keeps_a_vote_request_from_raising_the_term_under_a_live_leader(
    without, term
):
    harness = Harness(without=without)
    harness.receive_append(term=1)
    harness.receive_vote_request("n3", term=2)
    assert harness.engine.term == term


def test_a_transfer_target_gets_votes_despite_a_live_leader():
    """The node to which a leader transfers its leadership marks its request with `transfer`."""
    harness = Harness()
    harness.receive_append(term=1)
    harness.discard_sent()
    harness.receive("n3", "request_vote", term=2, last_log_index=9, last_log_term=1, transfer=True)
    assert take_replies_to_n3(harness) == [("response_vote", 2)]


def test_a_transfer_target_skips_the_pre_vote():
    """A leader transfers its leadership by sending `timeout_now` to the target."""
    harness = Harness()
    harness.receive_append(term=1, leader="n2")
    harness.discard_sent()
    harness.receive("n3", "timeout_now", term=1)  # not the leader
    harness.step()
    assert harness.engine.term == 1
    harness.receive("n2", "timeout_now", term=1)
    harness.step()
    (request,) = harness.take_sent("n3", "request_vote")
    assert (request["term"], request["transfer"]) == (2, True)


def test_a_broken_link_to_the_leader_starts_the_pre_vote_at_once():
    harness = Harness()
    harness.receive_append(term=1, leader="n2")
    harness.discard_sent()
    harness.raft.link_closed("n2")
    harness.advance(0.1, step_s=0.01)
    assert len(harness.take_sent("n3", "pre_vote")) >= 1
    assert harness.raft.leader is None


def test_a_broken_link_to_another_follower_starts_nothing():
    harness = Harness()
    harness.receive_append(term=1, leader="n2")
    harness.discard_sent()
    harness.raft.link_closed("n3")
    harness.advance(0.2, step_s=0.01)
    assert harness.take_sent("n2", "pre_vote") == []


# A node that is not the leader.


def test_a_follower_refuses_to_propose_at_once():
    harness = Harness()
    harness.receive_append(term=1)
    with pytest.raises(ConsensusError, match="not the leader \\(leader: n2\\)"):
        harness.propose()


# adaptive_timeout: all timeouts are longer after slow contacts.

SLOW_CONTACTS = pytest.mark.parametrize(
    ("gaps_s", "silence_s", "keeps_leader"),
    [
        ([0.13] * 5, 0.6, False),  # pings, with the timer's resolution
        ([0.4], 1.0, True),
        ([0.4], 1.4, False),
        ([0.4, 1.0], 1.8, True),
        ([0.4, 1.0], 2.1, False),  # the limit
        ([0.4, *[0.1] * 400], 0.6, False),  # the slow contact is forgotten
    ],
)


@SLOW_CONTACTS
def test_a_follower_waits_longer_for_a_leader_that_was_slow(gaps_s, silence_s, keeps_leader):
    harness = Harness()
    harness.receive_append(term=1)
    for gap_s in gaps_s:
        harness.now += gap_s
        harness.receive_append(term=1)
    harness.discard_sent()
    harness.now += silence_s
    receive_pre_vote_request(harness, term=2)
    assert take_replies_to_n3(harness) == ([] if keeps_leader else [("pre_vote_ok", 2)])


@SLOW_CONTACTS
def test_a_leader_waits_longer_for_followers_that_were_slow(gaps_s, silence_s, keeps_leader):
    harness = Harness()
    harness.become_leader()
    for gap_s in [0.0, *gaps_s]:
        harness.now += gap_s
        harness.receive_ack("n2")
        harness.step()
    harness.advance(silence_s)
    assert harness.engine.is_leader is keeps_leader


def test_a_follower_keeps_the_link_and_the_name_of_a_leader_that_it_still_waits_for():
    harness = Harness()
    for gap_s in (0.0, 0.4, 1.0):
        harness.now += gap_s
        harness.receive_append(term=1)
    harness.advance(1.8)
    assert harness.raft.leader == "n2"
    assert harness.raft.link_policy.extra_timeout_s() == 1.5


@pytest.mark.parametrize(("gap_s", "term"), [(0.9, 2), (5.0, 1)], ids=["election", "partition"])
def test_a_failure_does_not_make_a_follower_wait_longer(gap_s, term):
    harness = Harness()
    harness.receive_append(term=1)
    harness.now += gap_s
    harness.receive_append(term=term)
    harness.discard_sent()
    harness.now += LEADER_SILENT_AFTER_S
    receive_pre_vote_request(harness, term=3)
    assert take_replies_to_n3(harness) == [("pre_vote_ok", 3)]
