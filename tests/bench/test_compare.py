"""The comparison with an earlier commit takes turns, and runs each side's own source."""

import pytest

from bench.compare.command import Comparison, main, take_turns
from bench.compare.moves import running_workers


async def test_the_sides_go_first_in_turn_and_keep_their_columns(tmp_path):
    order = []

    async def measure(side):
        order.append(side)
        return side

    pairs = [await take_turns(measure, now=3.0, before=2.0, number=number) for number in range(2)]
    assert order == [3.0, 2.0, 2.0, 3.0]
    comparison = Comparison(tmp_path, "0.8.0", tmp_path)
    comparison.add("drain", pairs, "s")
    assert comparison.samples.to_table().lines == [["drain", "3 s", "2 s", "1.5"]]


async def test_a_worker_imports_the_kit_of_its_tree(tmp_path):
    (tmp_path / "shard_coordinator.py").write_text("raise SystemExit('the other kit')")
    async with running_workers(tmp_path, tmp_path, []) as workers:
        with pytest.raises(RuntimeError, match="has exited"):
            await workers.start("a")
    assert "the other kit" in (tmp_path / "a.log").read_text()


def test_an_unknown_commit_is_explained(capsys):
    with pytest.raises(SystemExit, match=r"^2$"):
        main(["no-such-commit"])
    assert "cannot read no-such-commit" in capsys.readouterr().err


def test_a_lower_rate_has_a_ratio_above_one(tmp_path):
    comparison = Comparison(tmp_path, "0.16.0", tmp_path)
    comparison.add("rate", [(200, 300)], "/s")
    assert comparison.samples.to_table().lines == [["rate", "200 /s", "300 /s", "1.5"]]
