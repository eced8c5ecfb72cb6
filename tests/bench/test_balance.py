"""The results of the balance benchmark: our planner does at least as well as two published rules.

The rules are those of Uber and of Mergify. Every method starts from a placement by hash, and is
judged by the load of its hottest executor. The files of shard loads are in bench/data.
"""

import json
import tomllib
from pathlib import Path

import pytest

from bench.balance import command, solver
from bench.balance.methods import Hashing, MergifyRule, Method, UberRule, run_until_stable
from bench.balance.ours import OurPlanner
from bench.balance.placement import Placement, hottest_load_bound
from bench.balance.replay import read_flights, replay
from coordinator.core.planner import WaterMarks
from tests.rig.load_snapshots import read_snapshot

ROOT = Path(__file__).parents[2]


def balance_file(method: Method, file_name: str, executor_count: int) -> Placement:
    """Place a file's shards by hash, and run the method until it moves nothing."""
    loads = read_snapshot(ROOT / "bench" / "data" / file_name).loads
    return run_until_stable(method, Placement.by_hash(loads, executor_count))


@pytest.mark.parametrize(
    ("file_name", "executor_count"), [("flights_routes_week.csv.gz", 10), ("mergify_like.csv", 9)]
)
def test_the_planner_beats_the_uber_rule_and_can_get_near_the_bound(file_name, executor_count):
    hashed = balance_file(Hashing(), file_name, executor_count)
    uber = balance_file(UberRule(), file_name, executor_count)
    ours = balance_file(OurPlanner(), file_name, executor_count)
    # The tight variant balances as far as it can, whatever the moves cost.
    tight = balance_file(OurPlanner.tight(), file_name, executor_count)
    assert hashed.hottest_load > uber.hottest_load > ours.hottest_load >= tight.hottest_load
    bound = hottest_load_bound(hashed.load_by_key, executor_count)
    assert bound <= tight.hottest_load <= 1.015 * bound


@pytest.mark.parametrize("executor_count", range(8, 17))
def test_the_shipped_policy_for_small_tenants_is_no_worse_than_mergifys_rule(executor_count):
    # Mergify starts to unload an executor at 75 % of a core and stops at 65 %. The loads in the
    # file are in percent of a core too, but the policy states its marks as fractions.
    start_percent, stop_percent = 75.0, 65.0
    settings = tomllib.loads((ROOT / "configs" / "policies" / "small-tenants.toml").read_text())
    policy = settings["namespaces"]["tenants"]["policy"]["balancer"]
    assert (policy["high_mark"], policy["low_mark"]) == (start_percent / 100, stop_percent / 100)
    marks = WaterMarks(start_percent, stop_percent)
    planner = OurPlanner(policy["start_gap"], policy["stop_gap"], marks=marks)
    rule = MergifyRule(
        high_mark=start_percent,
        low_mark=stop_percent,
        improvement_min=2,  # a move must gain 2 % of a core
        threshold_unit=1.0,  # the three values above are loads, and not multiples of the mean
    )

    ours = balance_file(planner, "mergify_like.csv", executor_count)
    theirs = balance_file(rule, "mergify_like.csv", executor_count)

    assert ours.hottest_load <= theirs.hottest_load + 1e-9
    near_the_best = 1.04 * hottest_load_bound(ours.load_by_key, executor_count)
    assert ours.hottest_load <= max(start_percent, near_the_best)
    assert ours.move_count <= 10


@pytest.mark.long
def test_eight_weeks_of_flights_stay_near_the_best_possible_with_few_moves():
    # The replay smooths hourly loads over `horizon_h`, and leaves a moved shard in place for
    # `cooldown_h`. The excess is the fraction by which the hottest executor is above the bound.
    hourly_loads = read_flights()
    uber = replay(hourly_loads, UberRule(), horizon_h=72, cooldown_h=0)
    # The coordinator's default cooldown is a quarter of the horizon.
    ours = replay(hourly_loads, OurPlanner(), horizon_h=72, cooldown_h=72 / 4)
    assert ours.mean_excess <= 0.06
    assert ours.mean_excess <= 0.9 * uber.mean_excess
    assert ours.move_count <= 20


def test_the_command_compares_the_methods_on_a_users_own_files(tmp_path, capsys):
    (tmp_path / "small.csv").write_text("key,load\n" + "".join(f"s{n},{n}\n" for n in range(40)))
    assert command.main(["--data", str(tmp_path), "--solver-seconds", "0", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)["tables"]["balance"]
    row = dict(zip(table["head"], table["lines"][0], strict=True))
    # Each cell is the hottest executor's load divided by the mean, so 1 is a perfect balance.
    assert float(row["Bound"]) == 1.0
    hashed_ratio, hashed_moves = row["Hashing"].split()
    our_ratio, our_moves = row["Ours, tight"].split()
    assert float(hashed_ratio) > float(our_ratio) >= 1.0
    placement = Placement.by_hash({f"s{n}": float(n) for n in range(40)}, 6)
    move_count = run_until_stable(OurPlanner.tight(), placement).move_count
    assert (hashed_moves, our_moves) == ("(0)", f"({move_count})")


@pytest.mark.skipif(not solver.is_installed(), reason="OR-tools is not installed")
def test_the_command_counts_the_snapshots_with_a_spread_near_the_solvers(tmp_path, capsys):
    (tmp_path / "equal.csv").write_text("key,load\n" + "".join(f"s{n},1\n" for n in range(12)))
    assert command.main(["--data", str(tmp_path), "--spread", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)["tables"]["spread"]
    row = dict(zip(table["head"], table["lines"][0], strict=True))
    assert (row["Hashing"], row["Ours"]) == ("0", "1")


@pytest.mark.parametrize(
    ("subfolder", "message"),
    [("", "no CSV file"), ("absent", "No such file")],
    ids=["empty", "absent"],
)
def test_a_folder_without_data_is_a_usage_error(tmp_path, capsys, subfolder, message):
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main(["--data", str(tmp_path / subfolder), "--solver-seconds", "0"])
    assert message in capsys.readouterr().err
