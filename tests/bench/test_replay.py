"""Tests of the replay and Mergify benchmarks: input, checks and results on the bundled data."""

import json
import tomllib
from pathlib import Path

import pytest

from bench import mergify
from bench.balance.ours import Ours
from bench.balance.rules import Mergify, run
from bench.balance.starts import hashed
from bench.replay import command as replay
from bench.replay.play import Setting, play
from bench.replay.series import read_series
from coordinator.demo.workload import SERIES
from tests.rig.load_snapshots import read_snapshot

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
DATA = ROOT / "bench" / "data"


def minutes(folder: Path, text: str) -> Path:
    path = folder / "calls.csv"
    path.write_text(f"key,mean_ms,cells_every_minute\n{text}")
    return path


def test_cells_are_loads_by_step_and_weigh_their_duration_if_asked(tmp_path: Path) -> None:
    path = minutes(tmp_path, "a,500,0:4 2:2\nb,10,\n")
    series = read_series(path)
    assert (series.step_s, series.window, series.keys) == (60.0, 60, ("a", "b"))
    assert series.steps == ({"a": 4.0}, {}, {"a": 2.0})
    assert read_series(path, is_weighed=True).steps[0] == {"a": 2.0}
    (tmp_path / "other.csv").write_text("key,load\n")
    with pytest.raises(ValueError, match="cells_every_hour"):
        read_series(tmp_path / "other.csv")


def test_without_a_rule_nothing_moves_and_scoring_begins_when_the_window_is_full(
    tmp_path: Path,
) -> None:
    cells = " ".join(f"{at}:1" for at in range(200))
    series = read_series(minutes(tmp_path, "".join(f"k{n},1,{cells}\n" for n in range(8))))
    result = play(series, None, Setting(2, 600.0, 0.0, on_after=60))
    assert (result.moves, len(result.track), len(result.excess)) == (0, 200, 80)
    hottest, mean, coldest = result.track[-1]
    assert hottest + coldest == 2 * mean == 8 * 60
    assert result.excess[-1] == pytest.approx(hottest / mean - 1.0)


def test_eight_weeks_of_flights_stay_near_the_best_possible_with_few_moves(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    series, chart = SERIES, tmp_path / "replay.svg"
    options = ["--series", str(series), "--executors", "10", "--horizon-s", "259200"]
    assert replay.main([*options, "--json", "--svg", str(chart)]) == 0
    printed = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    rows = {row["method"]: row for row in printed[:-1]}
    assert list(rows) == ["hash", "uber", "mergify", "ours"]
    assert rows["hash"]["excess_over_best"] > 0.5
    assert rows["ours"]["excess_over_best"] <= 0.06
    assert rows["ours"]["moves"] <= 20
    assert rows["ours"]["excess_over_best"] <= 0.9 * rows["uber"]["excess_over_best"]
    assert chart.read_text().count("polyline") == 3


def test_under_a_quiet_mark_no_process_is_worse_off_than_under_mergifys_rule(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert mergify.main(["--json"]) == 0
    printed = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    quiet = [row for row in printed[:-1] if row["method"] == "ours_quiet"]
    assert [row["processes"] for row in quiet] == list(range(8, 17))
    assert all(row["worst"] <= max(65.0, 1.04 * row["bound"]) for row in quiet)
    theirs = {row["processes"]: row["worst"] for row in printed[:-1] if row["method"] == "mergify"}
    assert all(row["worst"] <= theirs[row["processes"]] for row in quiet)
    assert all(row["moves"] <= 10 for row in quiet)


def test_the_shipped_policy_is_no_worse_than_mergifys_rule() -> None:
    """Use the gaps and threshold from `configs/policies/small-tenants.toml`."""
    settings = tomllib.loads((ROOT / "configs" / "policies" / "small-tenants.toml").read_text())
    shipped = settings["namespaces"]["tenants"]["policy"]["balancer"]
    assert (shipped["quiet_mark"], shipped["high_mark"]) == (0.65, mergify.HIGH_MARK / 100.0)
    mark = 100.0 * shipped["quiet_mark"]
    snapshot = read_snapshot(mergify.DATA)
    for processes in range(8, 17):
        fleets = [hashed(snapshot, processes), hashed(snapshot, processes)]
        run(Ours(shipped["start_gap"], shipped["stop_gap"], quiet_mark=mark), fleets[0])
        theirs = Mergify(mergify.HIGH_MARK, mergify.LOW_MARK, mergify.IMPROVEMENT, mean=1.0)
        run(theirs, fleets[1])
        ours_worst, their_worst = (one.figures().hottest_utilisation for one in fleets)
        assert ours_worst <= their_worst, processes


def test_mergify_table_shows_the_published_figures(capsys: pytest.CaptureFixture[str]) -> None:
    assert mergify.main(["--processes", "12"]) == 0
    head, line = capsys.readouterr().out.splitlines()
    assert "published hash" in head
    assert line.split()[:2] == ["12", "105"]
