"""The helpers that find each term's leader in the nodes' logs, and report terms with two."""

from tests.rig.elections import election_conflicts, leaders_by_term


def elected_line(node, term):
    return f"2026-01-01 info coordinator.consensus leader_elected node={node} term={term}\n"


def test_terms_with_one_leader_each_are_no_conflict(tmp_path):
    log = elected_line("n1", term=1) + "another line\n" + elected_line("n1", term=3)
    (tmp_path / "n1.log").write_text(log)
    (tmp_path / "n2.log").write_text(elected_line("n2", term=2))
    assert leaders_by_term(tmp_path, ["n1", "n2"]) == {1: {"n1"}, 2: {"n2"}, 3: {"n1"}}
    assert election_conflicts(tmp_path, ["n1", "n2"]) == []


def test_a_term_with_two_leaders_is_reported(tmp_path):
    (tmp_path / "n1.log").write_text(elected_line("n1", term=1) + elected_line("n1", term=3))
    (tmp_path / "n2.log").write_text(elected_line("n2", term=3))
    assert election_conflicts(tmp_path, ["n1", "n2"]) == ["term 3 had 2 leaders: n1, n2"]
