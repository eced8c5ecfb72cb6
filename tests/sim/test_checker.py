"""The ledger detects each kind of violation."""

import pytest

from tests.sim.checker import ConsensusChecker, Violation


def test_two_leaders_in_one_term_are_detected():
    checker = ConsensusChecker()
    checker.check_leader("n1.1", 3)
    checker.check_leader("n1.1", 3)
    with pytest.raises(Violation, match="two leaders in term 3"):
        checker.check_leader("n2.1", 3)


def test_replaced_entry_is_detected():
    checker = ConsensusChecker()
    checker.applied("n1.1", 5, (b"a", 5, 1))
    with pytest.raises(Violation, match="committed entry 5"):
        checker.applied("n2.1", 5, (b"b", 5, 2))


def test_different_states_at_one_index_are_detected():
    checker = ConsensusChecker()
    checker.check_state_hash("n1.1", 5, b"x")
    with pytest.raises(Violation, match="another state"):
        checker.check_state_hash("n2.1", 5, b"y")


def test_lost_acknowledged_command_is_detected():
    checker = ConsensusChecker()
    checker.record_acknowledged(7, 3)
    with pytest.raises(Violation, match="lost 1 acknowledged"):
        checker.check_final_commands("n1.1", {1, 2})


def test_applying_a_rejected_command_is_detected():
    checker = ConsensusChecker()
    checker.record_refused(7)
    with pytest.raises(Violation, match="refused command 7"):
        checker.check_final_commands("n1.1", {7})


def test_confirmation_by_a_deposed_leader_is_detected():
    checker = ConsensusChecker()
    checker.is_ready(4, 10.0)
    checker.check_confirmation("n1.1", 3, requested_s=9.0, must_hold=0, applied=1)
    with pytest.raises(Violation, match="term 4 was leading"):
        checker.check_confirmation("n1.1", 3, requested_s=11.0, must_hold=0, applied=1)


def test_confirmed_leader_missing_an_acknowledged_entry_is_detected():
    checker = ConsensusChecker()
    with pytest.raises(Violation, match="8 was acknowledged"):
        checker.check_confirmation("n1.1", 3, requested_s=1.0, must_hold=8, applied=7)
