"""Elections and leadership: the `step-down` and `pre-vote` patches, and the leadership probe.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Patch names
passed to `Harness` are left out, to show the defect that each patch corrects. A leader steps down
after 0.45 s without a majority, and the election timeout is 0.5 to 1 s. In a pre-vote, a node asks
whether it would win before it raises its term. A probe round confirms that a majority still follows
the leader.

`follow` delivers an append from a leader, with entries built by `entry(index, term)`. `lead` makes
n1 the leader. `sent` returns the matching messages, and empties the whole outbox.
"""

import pytest

from coordinator.consensus import ConsensusError
from coordinator.consensus.raft.probe import BUSY_CALLERS, FULL_ROUND_CALLERS, PACE_S
from tests.consensus.harness import Harness, entry

# step-down


@pytest.mark.parametrize(
    ("without", "is_leader"), [((), False), (("step-down",), True)], ids=["patched", "unpatched"]
)
def test_an_isolated_leader_steps_down_in_time_only_with_the_patch(without, is_leader):
    harness = Harness(*without)
    harness.lead()
    harness.advance(0.5)
    assert harness.engine.is_leader is is_leader


@pytest.mark.parametrize(
    ("without", "expected"), [((), [3]), (("step-down",), [])], ids=["patched", "unpatched"]
)
def test_a_stale_leader_is_sent_the_higher_term_only_with_the_patch(without, expected):
    harness = Harness(*without)
    harness.follow(term=3, leader="n3")
    harness.sent()
    harness.follow(term=2, leader="n2")
    assert [m["term"] for m in harness.sent("n2", "higher_term")] == expected


@pytest.mark.parametrize(
    ("without", "is_leader"), [((), False), (("step-down",), True)], ids=["patched", "unpatched"]
)
def test_a_leader_steps_down_on_a_higher_term_only_with_the_patch(without, is_leader):
    harness = Harness(*without)
    term = harness.lead()
    harness.receive("n2", "higher_term", term=term + 1)
    assert harness.engine.is_leader is is_leader


def test_a_higher_term_message_with_the_current_term_changes_nothing():
    harness = Harness()
    term = harness.lead()
    harness.receive("n2", "higher_term", term=term)
    assert harness.engine.is_leader


# pre-vote


@pytest.mark.parametrize(
    ("without", "term_rises"), [((), False), (("pre-vote",), True)], ids=["patched", "unpatched"]
)
def test_an_unelectable_node_keeps_its_term_only_with_the_patch(without, term_rises):
    harness = Harness(*without)
    harness.follow(term=1)
    harness.advance(10)
    assert (harness.engine.term > 5) is term_rises  # a new election at least once a second
    assert (harness.engine.term == 1) is not term_rises


def test_only_pre_votes_of_the_current_round_make_a_candidate():
    harness = Harness()
    harness.follow(term=1)
    harness.advance(1.2)
    request = harness.sent("n2", "pre_vote")[-1]
    harness.receive("n2", "pre_vote_ok", term=request["term"], round=request["round"] - 1)
    harness.advance(0.03)
    assert harness.engine.term == 1
    latest_request = [request, *harness.sent("n2", "pre_vote")][-1]  # a new round may have started
    harness.receive("n2", "pre_vote_ok", term=2, round=latest_request["round"])
    harness.advance(0.03)
    assert harness.engine.term == 2
    assert len(harness.sent("n3", "request_vote")) == 1


def request_vote(harness, *, term=2, index=9, last_term=1, kind="pre_vote", **more):
    """Deliver a request from n3: a pre-vote, unless `kind` says otherwise."""
    fields = {"term": term, "last_log_index": index, "last_log_term": last_term, **more}
    if kind == "pre_vote":
        fields["round"] = 4
    harness.receive("n3", kind, **fields)


def replies_to_n3(harness):
    """Return (type, term) of the messages to n3, except n1's own pre-vote requests."""
    return [(m["type"], m["term"]) for m in harness.sent("n3") if m["type"] != "pre_vote"]


def test_a_pre_vote_is_granted_only_without_a_live_leader():
    harness = Harness()
    harness.follow(term=1)
    harness.sent()
    request_vote(harness)
    assert replies_to_n3(harness) == []
    harness.now += 0.6  # the leader has been silent for more than the shortest election timeout
    request_vote(harness)
    assert replies_to_n3(harness) == [("pre_vote_ok", 2)]


def test_a_leader_grants_no_pre_vote():
    harness = Harness()
    term = harness.lead()
    request_vote(harness, term=term + 1, last_term=term)
    assert replies_to_n3(harness) == []


def test_a_pre_vote_is_not_granted_to_a_shorter_log():
    harness = Harness()
    harness.follow(term=1, entries=[entry(2, 1), entry(3, 1)])
    harness.sent()
    harness.now += 0.6
    request_vote(harness, index=2)
    assert replies_to_n3(harness) == []


def test_a_stale_pre_vote_is_answered_with_the_current_term():
    harness = Harness()
    harness.follow(term=5)
    harness.sent()
    harness.now += 0.6
    request_vote(harness, term=4)
    assert replies_to_n3(harness) == [("higher_term", 5)]


@pytest.mark.parametrize(
    ("without", "term"), [((), 1), (("pre-vote",), 2)], ids=["patched", "unpatched"]
)
def test_only_the_patch_keeps_a_vote_request_from_raising_the_term_under_a_live_leader(
    without, term
):
    harness = Harness(*without)
    harness.follow(term=1)
    request_vote(harness, kind="request_vote")
    assert harness.engine.term == term


def test_a_transfer_target_gets_votes_despite_a_live_leader():
    harness = Harness()
    harness.follow(term=1)
    harness.sent()
    request_vote(harness, kind="request_vote", transfer=True)
    assert replies_to_n3(harness) == [("response_vote", 2)]


def test_a_transfer_target_skips_the_pre_vote():
    """A leader transfers its leadership by sending `timeout_now` to the target."""
    harness = Harness()
    harness.follow(term=1, leader="n2")
    harness.sent()
    harness.receive("n3", "timeout_now", term=1)  # not the leader
    harness.step()
    assert harness.engine.term == 1
    harness.receive("n2", "timeout_now", term=1)
    harness.step()
    (request,) = harness.sent("n3", "request_vote")
    assert (request["term"], request["transfer"]) == (2, True)


def test_a_broken_link_to_the_leader_starts_the_pre_vote_at_once():
    harness = Harness()
    harness.follow(term=1, leader="n2")
    harness.sent()
    harness.raft.link_closed("n2")
    harness.advance(0.1, step_s=0.01)
    assert len(harness.sent("n3", "pre_vote")) >= 1
    assert harness.raft.leader is None


def test_a_broken_link_to_another_follower_starts_nothing():
    harness = Harness()
    harness.follow(term=1, leader="n2")
    harness.sent()
    harness.raft.link_closed("n3")
    harness.advance(0.2, step_s=0.01)
    assert harness.sent("n2", "pre_vote") == []


# The probe.


def request_confirmation(harness):
    """Return a list that will receive the confirmed term, or None if n1 does not lead."""
    results = []
    harness.raft.confirm(results.append)
    return results


def test_a_leadership_is_confirmed_by_one_follower_of_two():
    harness = Harness()
    term = harness.lead()
    results = request_confirmation(harness)
    harness.step()
    (probe,) = harness.sent("n2", "probe")
    assert results == []
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    assert results == [term]


def test_an_acknowledgement_confirms_only_one_round():
    harness = Harness()
    term = harness.lead()
    request_confirmation(harness)
    harness.step()
    (probe,) = harness.sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    results = request_confirmation(harness)
    harness.step()
    assert results == []


def test_requests_during_a_round_share_the_next():
    harness = Harness()
    term = harness.lead()
    first = [request_confirmation(harness) for _ in range(10)]
    harness.step()
    (probe,) = harness.sent("n2", "probe")
    late = [request_confirmation(harness) for _ in range(10)]
    harness.step()
    assert harness.sent("n2", "probe") == []
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    # Each early caller got the term, and no late caller has a result yet.
    assert first == [[term]] * 10
    assert late == [[]] * 10
    harness.advance(PACE_S)
    (probe,) = harness.sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=probe["id"] - 1, term=term)  # a reply to an earlier round
    assert late == [[]] * 10
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    assert late == [[term]] * 10


def test_rounds_are_paced_only_under_load():
    """After a round with BUSY_CALLERS callers, the next waits PACE_S. `due_s` is the wait left."""
    harness = Harness()
    term = harness.lead()
    for callers in (1, BUSY_CALLERS - 1, BUSY_CALLERS):  # each round starts without pacing
        results = [request_confirmation(harness) for _ in range(callers)]
        assert harness.raft.probe.due_s(harness.now) == 0.0
        harness.step()
        (probe,) = harness.sent("n2", "probe")
        assert harness.raft.probe.due_s(harness.now) is None, "the response triggers the next step"
        harness.receive("n2", "probe_ack", id=probe["id"], term=term)
        assert results == [[term]] * callers
    # The last round was busy, so this request waits for PACE_S.
    first_results = request_confirmation(harness)
    due_s = harness.raft.probe.due_s(harness.now)
    assert due_s == pytest.approx(PACE_S, rel=0.1)
    harness.step()
    assert harness.sent("n2", "probe") == []
    harness.now += due_s
    harness.step()
    (probe,) = harness.sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    assert first_results == [term]
    request_confirmation(harness)
    assert harness.raft.probe.due_s(harness.now) == 0.0, (
        "the last round had one caller, so no pacing"
    )


def test_an_urgent_request_or_a_full_round_ends_the_batching_delay():
    """A patient caller passes `by_s`, the time until which it can wait for others to join."""
    harness = Harness()
    term = harness.lead()
    probe = harness.raft.probe
    patient_results = []
    # A patient caller alone starts no round.
    harness.raft.confirm(patient_results.append, by_s=harness.now + 0.01)
    harness.step()
    assert harness.sent("n2", "probe") == []
    assert probe.due_s(harness.now) == pytest.approx(0.01, rel=0.1)
    # An urgent caller starts one for both.
    urgent_results = request_confirmation(harness)
    harness.step()
    (request,) = harness.sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=request["id"], term=term)
    assert urgent_results == patient_results == [term]
    # Patient callers are delayed until they fill a round.
    for already_waiting in range(FULL_ROUND_CALLERS):
        assert (probe.due_s(harness.now) or 0.0) > 0.0 or not already_waiting
        harness.raft.confirm(patient_results.append, by_s=harness.now + 0.01)
    assert probe.due_s(harness.now) == 0.0
    harness.step()
    (request,) = harness.sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=request["id"], term=term)
    assert patient_results == [term] * (FULL_ROUND_CALLERS + 1)
    harness.raft.confirm(patient_results.append, by_s=harness.now + 0.01)
    harness.now += 0.01
    harness.step()
    assert len(harness.sent("n2", "probe")) == 1, "the round starts at the caller's deadline"


def test_a_single_member_never_delays_a_round():
    harness = Harness()
    harness.lead()
    single_member = harness.raft.quorum.latest.without("n2").without("n3")
    harness.raft.set_members(single_member, single_member)
    for _ in range(3):
        results = [request_confirmation(harness) for _ in range(BUSY_CALLERS)]
        harness.step()
        assert all(results)


def test_a_lost_probe_is_repeated():
    harness = Harness()
    harness.lead()
    request_confirmation(harness)
    harness.step()
    harness.sent()
    harness.advance(0.12)  # probes are resent after 0.1 s
    assert len(harness.sent("n2", "probe")) == 1


def test_a_lost_leadership_is_not_confirmed():
    harness = Harness()
    term = harness.lead()
    in_flight = request_confirmation(harness)
    harness.step()
    waiting = request_confirmation(harness)
    harness.receive("n2", "higher_term", term=term + 1)
    harness.step()
    assert in_flight == [None]
    assert waiting == [None]


def test_a_leader_without_an_applied_entry_of_its_term_is_not_confirmed():
    harness = Harness()
    harness.follow(term=1)
    harness.advance(1.2)
    request = harness.sent("n2", "pre_vote")[-1]
    harness.receive("n2", "pre_vote_ok", term=2, round=request["round"])
    harness.step()
    harness.receive("n2", "response_vote", term=2)
    assert harness.engine.is_leader
    results = request_confirmation(harness)
    harness.step()
    assert harness.sent("n2", "probe") == []
    harness.acknowledge("n2")  # commits the leader's no-op
    harness.step()
    (probe,) = harness.sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=probe["id"], term=2)
    assert results == [2]


def test_a_follower_answers_the_probe_of_its_leader_of_this_term_only():
    harness = Harness()
    harness.follow(term=2, leader="n2")
    harness.sent()
    harness.receive("n3", "probe", id=1, term=2)
    harness.receive("n2", "probe", id=2, term=1)
    assert harness.sent(kind="probe_ack") == []
    harness.receive("n2", "probe", id=3, term=2)
    assert [m["id"] for m in harness.sent("n2", "probe_ack")] == [3]


def test_a_follower_refuses_to_propose_at_once():
    harness = Harness()
    harness.follow(term=1)
    with pytest.raises(ConsensusError, match="not the leader \\(leader: n2\\)"):
        harness.propose()
