"""Runs five rounds of `tests.system.rounds`, which kills real nodes while clients write.

With journals, each round kills all three nodes. In memory, it kills one. `python -m
tests.system.rounds` runs any number of rounds.
"""

import pytest

from tests.system.rounds import WRITING_RANGE_S, leaders_by_term, run_kill_rounds

ROUNDS = 5
WRITES_PER_S_MIN = 20


@pytest.mark.parametrize(
    ("mode", "kills_per_round", "elections_min"),
    [
        # The first election, and one more each time that all nodes were killed.
        pytest.param("journal", 3, 1 + ROUNDS, id="journal"),
        pytest.param("memory", 1, 1, id="memory"),
    ],
)
async def test_nothing_acknowledged_is_lost_and_no_term_has_two_leaders(
    tmp_path, mode, kills_per_round, elections_min
):
    results = await run_kill_rounds(mode, rounds=ROUNDS, seed=7, folder=tmp_path)
    # The rounds check for lost writes, unequal replicas and terms with two leaders.
    assert results.failure is None
    assert (results.rounds, results.kills) == (ROUNDS, ROUNDS * kills_per_round)
    assert results.terms >= elections_min
    # The rounds did write, even if each was as short as possible.
    shortest_round_s = min(WRITING_RANGE_S)
    assert results.acknowledged_writes > ROUNDS * shortest_round_s * WRITES_PER_S_MIN


def test_a_term_with_two_leaders_is_noticed_in_the_logs(tmp_path):
    line = "info leader_elected node={} term={}\n"
    (tmp_path / "n1.log").write_text(line.format("n1", 3) + line.format("n1", 5))
    (tmp_path / "n2.log").write_text(line.format("n2", 4) + line.format("n2", 5))
    leaders = leaders_by_term(tmp_path, ["n1", "n2"])
    assert leaders == {3: ["n1"], 4: ["n2"], 5: ["n1", "n2"]}
