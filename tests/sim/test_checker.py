"""`ConsensusChecker`, which watches the simulated Raft nodes, detects each kind of violation.

Each test reports observations to it, the last of which contradicts an invariant. "n1.1" names the
first process of node n1. A log entry is (payload, index, term), and a command is a number. A
*confirmation* is a leader's check with a majority that it still leads, before it serves a read.
The leader's `applied` log index must have reached `acknowledged_index`, the highest index that was
acknowledged to a client before the read began.
"""

import pytest

from tests.sim.checker import ConsensusChecker, Violation


def test_two_leaders_in_one_term_are_detected():
    checker = ConsensusChecker()
    checker.check_leader("n1.1", term=3)
    checker.check_leader("n1.1", term=3)
    with pytest.raises(Violation, match="two leaders in term 3"):
        checker.check_leader("n2.1", term=3)


def test_replaced_entry_is_detected():
    checker = ConsensusChecker()
    checker.record_applied("n1.1", index=5, entry=(b"a", 5, 1))
    with pytest.raises(Violation, match="committed entry 5"):
        checker.record_applied("n2.1", index=5, entry=(b"b", 5, 2))


def test_different_states_at_one_index_are_detected():
    checker = ConsensusChecker()
    checker.check_state_hash("n1.1", index=5, digest=b"x")
    with pytest.raises(Violation, match="another state"):
        checker.check_state_hash("n2.1", index=5, digest=b"y")


def test_lost_acknowledged_command_is_detected():
    checker = ConsensusChecker()
    checker.record_acknowledged(command=7, index=3)
    with pytest.raises(Violation, match="lost 1 acknowledged"):
        checker.check_final_commands("n1.1", commands={1, 2})


def test_applying_a_rejected_command_is_detected():
    checker = ConsensusChecker()
    checker.record_refused(command=7)
    with pytest.raises(Violation, match="refused command 7"):
        checker.check_final_commands("n1.1", commands={7})


def test_confirmation_by_a_deposed_leader_is_detected():
    checker = ConsensusChecker()
    checker.record_ready_leader(term=4, now_s=10.0)
    # A read that began before then may still be served in term 3.
    checker.check_confirmation("n1.1", term=3, requested_s=9.0, acknowledged_index=0, applied=1)
    with pytest.raises(Violation, match="term 4 was leading"):
        checker.check_confirmation(
            "n1.1", term=3, requested_s=11.0, acknowledged_index=0, applied=1
        )


def test_confirmed_leader_missing_an_acknowledged_entry_is_detected():
    checker = ConsensusChecker()
    with pytest.raises(Violation, match="8 was acknowledged"):
        checker.check_confirmation("n1.1", term=3, requested_s=1.0, acknowledged_index=8, applied=7)


def test_a_loss_needs_no_report_only_if_all_of_it_arrives_after_all():
    def apply(index):
        checker.record_applied("n1.1", index, (b"\x01", index, 1))
        checker.check_state_hash("n1.1", index, bytes([index]))

    checker = ConsensusChecker()
    apply(2)
    apply(3)
    checker.record_majority_loss(1, term=1)
    apply(2)
    with pytest.raises(Violation, match="loss of entry 2"):
        checker.check_loss_reported("n1.1")
    apply(3)
    checker.check_loss_reported("n1.1")
