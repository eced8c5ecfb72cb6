"""The helpers that find each term's leader in the nodes' logs, and report terms with two."""

from tests.rig.elections import election_conflicts, leaders_by_term


def test_only_a_term_with_two_leaders_is_reported(tmp_path):
    line = "2026-01-01 info coordinator.consensus leader_elected node={} term={}\n"
    (tmp_path / "n1.log").write_text(line.format("n1", 1) + "other\n" + line.format("n1", 3))
    (tmp_path / "n2.log").write_text(line.format("n2", 2))
    assert leaders_by_term(tmp_path, ["n1", "n2"]) == {1: {"n1"}, 2: {"n2"}, 3: {"n1"}}
    assert election_conflicts(tmp_path, ["n1", "n2"]) == []
    (tmp_path / "n2.log").write_text(line.format("n2", 3))
    assert election_conflicts(tmp_path, ["n1", "n2"]) == ["term 3 had 2 leaders: n1, n2"]
