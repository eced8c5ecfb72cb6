"""A leader confirms that it still leads by a round of probes that a majority acknowledges.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Its `engine` is
the Raft library's object, with the term and the log. Callers that ask at about the same time share
a round. A round with `BUSY_CALLERS` callers is *busy*. A *patient* caller passes `by_s`, the time
until which it can wait for others to join it; any other caller is *urgent*. Under load, rounds
are at least `PACE_S` apart, unless `FULL_ROUND_CALLERS` callers are waiting.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

import pytest

from coordinator.consensus.raft.probe import BUSY_CALLERS, FULL_ROUND_CALLERS, PACE_S, RESEND_S
from tests.consensus.harness import Harness

PATIENCE_S = 0.01


def request_confirmation(harness, **options):
    """Return a list that will receive the confirmed term, or None if n1 does not lead."""
    results = []
    harness.raft.confirm(results.append, **options)
    return results


def test_a_leadership_is_confirmed_by_one_follower_of_two():
    harness = Harness()
    term = harness.become_leader()
    results = request_confirmation(harness)
    harness.step()
    (probe,) = harness.take_sent("n2", "probe")
    assert results == []
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    assert results == [term]


def test_an_acknowledgement_confirms_only_one_round():
    harness = Harness()
    term = harness.become_leader()
    request_confirmation(harness)
    harness.step()
    (probe,) = harness.take_sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    results = request_confirmation(harness)
    harness.step()
    assert results == []


def test_requests_during_a_round_share_the_next():
    harness = Harness()
    term = harness.become_leader()
    first = [request_confirmation(harness) for _ in range(10)]
    harness.step()
    (probe,) = harness.take_sent("n2", "probe")
    late = [request_confirmation(harness) for _ in range(10)]
    harness.step()
    assert harness.take_sent("n2", "probe") == []
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    # Each early caller got the term, and no late caller has a result yet.
    assert first == [[term]] * 10
    assert late == [[]] * 10
    harness.advance(PACE_S)
    (probe,) = harness.take_sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=probe["id"] - 1, term=term)  # a reply to an earlier round
    assert late == [[]] * 10
    harness.receive("n2", "probe_ack", id=probe["id"], term=term)
    assert late == [[term]] * 10


def complete_round(harness):
    """Let n1 send the probe that is due, and acknowledge it as n2."""
    harness.step()
    (probe,) = harness.take_sent("n2", "probe")
    assert time_to_next_round_s(harness) is None  # no timer runs while a round is in flight
    harness.receive("n2", "probe_ack", id=probe["id"], term=harness.engine.term)


def time_to_next_round_s(harness):
    return harness.raft.probe.due_s(harness.now)


def test_rounds_start_at_once_until_one_was_busy():
    harness = Harness()
    term = harness.become_leader()
    for callers in (1, BUSY_CALLERS - 1, BUSY_CALLERS):
        results = [request_confirmation(harness) for _ in range(callers)]
        assert time_to_next_round_s(harness) == 0.0
        complete_round(harness)
        assert results == [[term]] * callers


def test_only_the_round_after_a_busy_one_is_delayed():
    harness = Harness()
    term = harness.become_leader()
    for _ in range(BUSY_CALLERS):
        request_confirmation(harness)
    complete_round(harness)

    results = request_confirmation(harness)
    delay_s = time_to_next_round_s(harness)
    assert delay_s == pytest.approx(PACE_S, rel=0.1)
    harness.step()
    assert harness.take_sent("n2", "probe") == []
    harness.now += delay_s
    complete_round(harness)
    assert results == [term]

    request_confirmation(harness)
    assert time_to_next_round_s(harness) == 0.0


def test_a_patient_request_waits_until_an_urgent_one_starts_the_round():
    harness = Harness()
    term = harness.become_leader()
    patient_results = request_confirmation(harness, by_s=harness.now + PATIENCE_S)
    harness.step()
    assert harness.take_sent("n2", "probe") == []
    assert time_to_next_round_s(harness) == pytest.approx(PATIENCE_S, rel=0.1)
    urgent_results = request_confirmation(harness)
    complete_round(harness)
    assert urgent_results == patient_results == [term]


def test_patient_requests_start_a_round_when_they_fill_it():
    harness = Harness()
    term = harness.become_leader()
    results = []
    for _ in range(FULL_ROUND_CALLERS - 1):
        harness.raft.confirm(results.append, by_s=harness.now + PATIENCE_S)
        assert time_to_next_round_s(harness) > 0.0
    harness.raft.confirm(results.append, by_s=harness.now + PATIENCE_S)
    assert time_to_next_round_s(harness) == 0.0
    complete_round(harness)
    assert results == [term] * FULL_ROUND_CALLERS


def test_a_patient_request_starts_a_round_at_its_deadline():
    harness = Harness()
    harness.become_leader()
    request_confirmation(harness, by_s=harness.now + PATIENCE_S)
    harness.now += PATIENCE_S
    harness.step()
    assert len(harness.take_sent("n2", "probe")) == 1


def test_a_single_member_never_delays_a_round():
    harness = Harness()
    harness.become_leader()
    single_member = harness.raft.quorum.latest.without("n2").without("n3")
    harness.raft.set_members(latest=single_member, committed=single_member)
    # With other members, each of these busy rounds would delay the next.
    for _ in range(3):
        results = [request_confirmation(harness) for _ in range(BUSY_CALLERS)]
        harness.step()
        assert results == [[harness.engine.term]] * BUSY_CALLERS


def test_a_lost_probe_is_repeated():
    harness = Harness()
    harness.become_leader()
    request_confirmation(harness)
    harness.step()
    harness.discard_sent()
    harness.advance(RESEND_S)
    assert len(harness.take_sent("n2", "probe")) == 1


def test_a_lost_leadership_is_not_confirmed():
    harness = Harness()
    term = harness.become_leader()
    in_flight = request_confirmation(harness)
    harness.step()
    waiting = request_confirmation(harness)
    harness.receive("n2", "higher_term", term=term + 1)
    harness.step()
    assert in_flight == [None]
    assert waiting == [None]


def test_a_leader_without_an_applied_entry_of_its_term_is_not_confirmed():
    harness = Harness()
    harness.receive_append(term=1)
    harness.win_election()  # in term 2
    results = request_confirmation(harness)
    harness.step()
    assert harness.take_sent("n2", "probe") == []
    harness.receive_ack("n2")  # commits the leader's no-op
    harness.step()
    (probe,) = harness.take_sent("n2", "probe")
    harness.receive("n2", "probe_ack", id=probe["id"], term=2)
    assert results == [2]


def test_a_follower_answers_the_probe_of_its_leader_of_this_term_only():
    harness = Harness()
    harness.receive_append(term=2, leader="n2")
    harness.discard_sent()
    harness.receive("n3", "probe", id=1, term=2)
    harness.receive("n2", "probe", id=2, term=1)
    assert harness.take_sent(kind="probe_ack") == []
    harness.receive("n2", "probe", id=3, term=2)
    assert [message["id"] for message in harness.take_sent("n2", "probe_ack")] == [3]
