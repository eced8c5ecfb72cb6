"""The benchmark of recorded days, on days so small that their results can be worked out."""

import json
import re
from functools import partial

import pytest

from bench.balance.placement import Placement
from bench.day import autoscaled, autoscaler, command, sizing, tables
from bench.day.recording import DAY_S, Recording, read_recording
from bench.day.rules import UBER, play_rule
from bench.day.score import Moment, Score, judge, served_loads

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
    assert cells[tables.OURS] == "12.5 %; 0.00 % (0; 0.0)"


@pytest.mark.long
@pytest.mark.timeout(600)
def test_only_the_metric_shows_that_no_two_shards_fit_on_one_executor(tmp_path, capsys):
    lines = run_part(tmp_path, capsys, "autoscale", [0.5] * 12)
    by_mean, by_peak, by_cpu, fixed = (float(line[2].split()[0]) for line in lines)
    assert by_cpu == 9
    assert 12 <= by_mean == fixed <= by_peak <= 14


@pytest.mark.long
def test_an_autoscaled_fleet_shrinks_and_its_moves_count():
    busy, calm = (dict.fromkeys("0123", load) for load in (0.6, 0.1))
    scaler = autoscaler.Autoscaler(autoscaler.BY_CPU, 4, window_s=600)
    score = autoscaled.play_autoscaled(Recording("", 1200, [busy] * 3 + [calm]), scaler, 10)
    assert score.changes_per_day == 2 * DAY_S / 1200
    assert (score.sizes[0], score.sizes[-1]) == (4, 2)
    assert score.moves in (2, 3)  # the first shard may go to the executor that stops next


@pytest.mark.long
def test_the_second_trigger_serves_a_doubled_load_about_as_soon_as_the_peak_does():
    steady = Recording("", 600, [dict.fromkeys(map(str, range(30)), 0.07)] * 10)
    day = steady.shaped(autoscaled.SHAPES["doubling"])

    def served_after_s(triggers):
        scaler = autoscaler.Autoscaler(triggers, 3)
        return autoscaled.served_after_s(autoscaled.play_autoscaled(day, scaler, 10))

    limit_s = served_after_s(autoscaler.BY_PEAK) + 60
    assert 0 < served_after_s(autoscaler.BY_MEAN) <= limit_s
    assert served_after_s(autoscaler.BY_MEAN[:1]) > limit_s


@pytest.mark.long
def test_five_shards_of_which_no_two_fit_together_need_five_executors(tmp_path, capsys):
    cells = dict(run_part(tmp_path, capsys, "executors", [0.6] * 5, "--demand=3"))
    assert cells["**Shard Coordinator**"] == cells["Uber's rule"] == "5 (0)"
    assert cells["Hashing"] == "over 24"


@pytest.mark.long
def test_copies_multiply_both_the_shards_and_the_executors(tmp_path, capsys):
    cells = dict(run_part(tmp_path, capsys, "large", [3, 1], "--copies=3"))
    assert cells[tables.OURS] == "1.50; 0.00 % (0; 0.0)"


def test_no_fleet_serves_what_one_shard_demands_above_a_whole_executor():
    day = Recording("", 3600, [{"0": 6.0, "1": 1.0, "2": 1.0}] * 2)
    assert sizing.unservable_ratio([day], demand=4) == 0.5
    assert sizing.unservable_ratio([day], demand=1) == 0


def test_mergifys_rule_is_sized_with_settings_that_react_to_a_burst():
    quiet = dict.fromkeys(map(str, range(8)), 0.01)
    owners = Placement.by_hash(quiet, 2).owner_by_key
    neighbours = [key for key in quiet if owners[key] == owners["0"]]
    burst = quiet | dict.fromkeys(neighbours, 1.1 / len(neighbours))
    day = Recording("", 300, [quiet] * 12 + [burst])
    (run,) = dict(sizing.list_runs([day], heartbeat_s=10))["Mergify's rule, 1 min"]
    assert run(2).moves > 0


def test_each_copy_starts_at_its_own_step_of_the_whole_day(tmp_path):
    (tmp_path / "day.csv").write_text(f"{HEADER}a,3600,1 2 3 4\n")
    first, second = read_recording(tmp_path / "day.csv", hours=2, copies=40).steps
    assert len(first) == 40
    assert {(first[key], second[key]) for key in first} == {(1, 2), (2, 3), (3, 4), (4, 1)}


@pytest.mark.parametrize(
    ("loads", "unmet", "avoidable", "crowded"),
    [
        ([0.5, 0.5], 0, 0, 0),
        ([0.75, 0.5], 0.25, 0.25, 0.5),
        ([3], 2, 0, 0),
        ([3, 0.25], 2.25, 0.25, 0.25),
        ([3, 2], 4, 1, 2),
    ],
)
def test_the_shortage_of_an_executor_by_each_measure(loads, unmet, avoidable, crowded):
    shards = dict(enumerate(loads))
    moment = judge(shards | {"other": 0.5}, dict.fromkeys(shards, "e1") | {"other": "e2"})
    assert moment == Moment(sum(loads), sum(loads) + 0.5, unmet, avoidable, crowded)


def test_each_measure_gets_the_first_size_whose_mean_meets_it_and_no_run_is_wasted():
    crowded_by_size = {1: (20, 0), 2: (8, 1), 3: (1.5, 0.3), 4: (3, 0), 5: (0.2, 0.2)}
    played = []

    def play(draw, size):
        played.append(size)
        crowded = crowded_by_size[size][draw]
        # The move pauses 5 % of the demand for a tenth of the time.
        return Score([Moment(0, 100, 0, crowded / 5, crowded)], [size], moved_loads=[5])

    fits = sizing.find_fewest([partial(play, 0), partial(play, 1)], range(1, 9))
    assert [fits[name].size for name in sizing.MEASURES] == [3, 2, 2, 5]
    assert fits["1 % crowded or paused"].ratio == pytest.approx(0.007)
    assert played == [1, 2, 2, 3, 3, 4, 5, 5]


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


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--only night", "no day 'night'; choose from day"),
        ("rules --shape cycle", "--shape applies only"),
        ("autoscale --copies 2", "--copies does not apply"),
        ("autoscale --shape doubling", "begins at minute 90"),
    ],
)
def test_options_that_do_not_fit_are_a_usage_error(tmp_path, capsys, arguments, message):
    (tmp_path / "day.csv").write_text(f"{HEADER}a,3600,1 1\n")
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main([*arguments.split(), "--days", str(tmp_path)])
    assert message in capsys.readouterr().err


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
