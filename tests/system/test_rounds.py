"""Runs five rounds of `tests.system.rounds`, which kills real nodes while clients write.

With journals, each round kills all three nodes. In memory, it kills one. `python -m
tests.system.rounds` runs any number of rounds.
"""

import pytest

from tests.system.rounds import WRITING_S, leaders_by_term, run


@pytest.mark.timeout(120)
@pytest.mark.parametrize("mode", ["journal", "memory"])
async def test_nothing_acknowledged_is_lost_and_no_term_has_two_leaders(tmp_path, mode):
    results = await run(mode, rounds=5, seed=7, folder=tmp_path)
    assert results.broken is None  # or it names the failed check
    assert (results.rounds, results.kills) == (5, 15 if mode == "journal" else 5)
    # The rounds did write: at least 20 writes a second, even if each was as short as possible.
    shortest_round_s, _ = WRITING_S
    assert results.acknowledged > 5 * shortest_round_s * 20
    # The first election, and one more each time that all nodes were killed.
    assert results.terms >= (6 if mode == "journal" else 1)


def test_a_term_with_two_leaders_is_noticed_in_the_logs(tmp_path):
    line = "info leader_elected node={} term={}\n"
    (tmp_path / "n1.log").write_text(line.format("n1", 3) + line.format("n1", 5))
    (tmp_path / "n2.log").write_text(line.format("n2", 4) + line.format("n2", 5))
    leaders = leaders_by_term(tmp_path, ["n1", "n2"])
    assert leaders == {3: ["n1"], 4: ["n2"], 5: ["n1", "n2"]}
