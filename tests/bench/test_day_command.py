"""The benchmark of recorded days, on days so small that their results can be worked out."""

import json
import re
from pathlib import Path

import pytest
import yaml

from bench.day import autoscaler, command, tables
from bench.day.recording import DAY_S, Recording, read_recording
from bench.day.rules import UBER, play_rule
from bench.day.score import served_loads

HEADER = "key,step_s,loads\n"


def run_part(tmp_path, capsys, part, loads, *options):
    """Play 70 minutes of constant loads on two executors, and return the table's lines."""
    rows = "".join(f"s{key},600,{f'{load} ' * 7}\n" for key, load in enumerate(loads))
    (tmp_path / "steady.csv").write_text(HEADER + rows)
    options = ["--executors=2", "--heartbeat=10", "--draws=1", "--json", *options]
    assert command.main([part, "--days", str(tmp_path), *options]) == 0
    return json.loads(capsys.readouterr().out)["tables"][f"day-{part}"]["lines"]


@pytest.mark.long
def test_the_command_reports_and_draws_the_balance(tmp_path, capsys):
    plot = tmp_path / "day.svg"
    cells = dict(run_part(tmp_path, capsys, "rules", [9, 1, 1, 1], "--plot", str(plot)))
    assert (cells["Lower bound"], cells[tables.OURS]) == ("1.50", "1.50 (0; 0.0)")
    hashed, ours, mean = map(int, re.findall(r'points="\d+,(\d+)"', plot.read_text()))
    assert hashed < ours < mean  # y grows downwards


@pytest.mark.long
def test_the_command_reports_the_demand_above_capacity(tmp_path, capsys):
    cells = dict(run_part(tmp_path, capsys, "capacity", [1.2, 0.2, 0.2], "--busy=80"))
    assert cells[tables.OURS] == "12.5 % (0; 0.0)"


@pytest.mark.long
def test_only_the_metric_shows_that_no_two_shards_fit_on_one_executor(tmp_path, capsys):
    by_metric, by_cpu = run_part(tmp_path, capsys, "autoscale", [0.5] * 12)
    assert (by_metric[2], by_cpu[2]) == ("14.0 (14 to 14)", "9.0 (9 to 9)")


@pytest.mark.long
def test_an_autoscaled_fleet_shrinks_and_its_moves_count():
    busy, calm = (dict.fromkeys("0123", load) for load in (0.6, 0.1))
    score = autoscaler.play_autoscaled(Recording("", 1200, [busy] * 3 + [calm]), 10, by_cpu=True)
    assert (score.sizes[0], score.sizes[-1]) == (4, 2)
    assert score.moves in (2, 3)  # the first shard may go to the executor that stops next


@pytest.mark.parametrize(("window_s", "size"), [(1, 2), (3600, 4)])
def test_the_autoscaler_shrinks_only_after_its_window(window_s, size):
    scaler = autoscaler.Autoscaler(4, window_s)
    for second in range(0, 900, autoscaler.POLL_S):
        scaler.poll(2 if second else 4, second)
    assert scaler.size == size


def test_a_moment_is_judged_before_the_rule_has_seen_its_load():
    idle, busy = dict.fromkeys("01234567", 0.0), dict.fromkeys("01234567", 1.0)
    score = play_rule(Recording("", 3600, [idle, busy]), UBER, 8, has_capacity=False)
    assert score.hottest[0] > score.hottest[-1] == 1.0
    assert score.moves_per_day == 24 * score.moves > 0
    assert score.moved_load_per_day == score.moves_per_day / 8


def test_a_draw_has_nine_tenths_of_the_rows_in_another_order():
    day = Recording("", 3600, [{str(row): float(row) for row in range(20)}] * 2)
    loads = list(day.draw(1).steps[1].values())
    assert len(set(loads)) == 18
    assert loads != sorted(loads)
    assert day.draw(0) == day != day.draw(1) == day.draw(1) != day.draw(2)


def test_a_draw_keeps_the_only_row_with_load():
    day = Recording("", 3600, [dict.fromkeys("123456789", 0.0) | {"0": 1.0}] * 2)
    assert all(day.draw(number).has_scored_load for number in range(50))


@pytest.mark.long
def test_the_plot_of_policies_has_a_dot_for_each_horizon_of_each_rule(tmp_path, capsys):
    plot = tmp_path / "horizons.svg"
    lines = run_part(tmp_path, capsys, "policies", [9, 1, 1], "--draws=2", "--plot", str(plot))
    assert [label for label, _ in lines[1:]] == list(tables.POLICIES)
    assert plot.read_text().count("<circle") == 2 * len(tables.POLICIES | tables.OTHER_RULES)


def test_an_overloaded_executor_reports_only_what_it_serves():
    served = served_loads({"a": 1.5, "b": 0.5, "c": 0.5}, {"a": 0, "b": 0, "c": 1})
    assert served == {"a": 0.75, "b": 0.25, "c": 0.5}


def test_the_autoscaler_has_the_settings_of_the_shipped_file():
    path = Path(__file__).parents[2] / "configs" / "kubernetes" / "scaled-object.yaml"
    spec = yaml.safe_load(path.read_text())["spec"]
    behavior = spec["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]
    [up], [down] = behavior["scaleUp"]["policies"], behavior["scaleDown"]["policies"]
    assert spec["minReplicaCount"] == autoscaler.SIZE_MIN
    assert spec["maxReplicaCount"] == autoscaler.SIZE_MAX
    assert float(spec["triggers"][0]["metadata"]["threshold"]) == autoscaler.THRESHOLD
    assert up["value"] == autoscaler.GROWTH_PERCENT
    assert up["periodSeconds"] == autoscaler.GROWTH_PERIOD_S
    assert (down["value"], down["periodSeconds"]) == (1, autoscaler.SHRINK_PERIOD_S)
    assert behavior["scaleDown"]["stabilizationWindowSeconds"] == autoscaler.STABILISATION_S


@pytest.mark.parametrize("path", command.SHIPPED_DAYS, ids=lambda path: path.name)
def test_a_shipped_day_is_whole(path):
    day = read_recording(path, hours=24)
    assert (day.seconds, len(day.steps[0])) == (DAY_S, 240)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("key,load\na,1\n", "needs a header with the columns key,step_s,loads"),
        ("a,3600,1 1\n", "needs a header with the columns key,step_s,loads"),
        (HEADER, "has no rows"),
        (f"{HEADER}a,3600,1 x\n", "row 2: loads must be numbers"),
        (f"{HEADER}a,3600,1 nan\n", "row 2: loads must be finite"),
        (f"{HEADER}a,0,1 1\n", "step_s must be"),
        (f"{HEADER}a,3600,1 1\nb,3600,1\n", "row 3: expected a step_s of 3600 and 2 loads"),
        (f"{HEADER}a,3600,1 0\n", "no load after the first hour"),
    ],
)
def test_a_bad_day_is_a_usage_error(tmp_path, capsys, text, message):
    (tmp_path / "day.csv").write_text(text)
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main(["--days", str(tmp_path / "day.csv")])
    assert message in capsys.readouterr().err
