"""The balance benchmark, which compares our planner with two published rules.

The rules are those of Uber and of Mergify. Every method starts from a placement by hash, and is
judged by the load of its hottest executor. The files of shard loads are in bench/data.
"""

import json
import random
import re
import tomllib
from pathlib import Path

import pytest

from bench.balance import command, solver
from bench.balance.methods import Hashing, MergifyRule, Method, UberRule, run_until_stable
from bench.balance.ours import OurBalancer, OurPlanner
from bench.balance.placement import Placement, hottest_load_bound
from bench.balance.tradeoff import VARIANTS
from coordinator.core.model.policy import BalancerMode
from coordinator.core.planner import WaterMarks
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World
from tests.core.simulated_executor import UNDECLARED_CAPACITY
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


def test_the_command_compares_the_methods_on_a_users_own_files(tmp_path, capsys):
    (tmp_path / "small.csv").write_text("key,load\n" + "".join(f"s{n},{n}\n" for n in range(40)))
    assert command.main(["--data", str(tmp_path), "--cases", "--solver-seconds=0", "--json"]) == 0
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


@pytest.mark.long
@pytest.mark.parametrize(
    ("file_name", "count"), [("flights_routes_week.csv.gz", 10), ("npm_packages_2000.csv.gz", 12)]
)
def test_the_benchmarks_balancer_does_about_what_a_real_leader_does(file_name, count):
    values = sorted(read_snapshot(ROOT / "bench" / "data" / file_name).loads.values())
    loads = {
        str(index): load for index, load in enumerate(random.Random(0).sample(values, len(values)))
    }
    off = balancer_policy(mode=BalancerMode.OFF)
    world = World(executors=count, shards=len(loads), policy=off, load_of=loads.get)
    for executor in world.executors.values():
        executor.capacity = UNDECLARED_CAPACITY

    def placement():
        owners = {key: int(name.removeprefix("e")) - 1 for key, name in world.owners.items()}
        return Placement(loads, owners, count)

    world.run_until_settled().elect_leader()  # the first leader would wait to measure new shards
    since = world.run_for(30).now
    modelled = run_until_stable(OurBalancer(), placement())
    world.apply_command(cmd.set_policy(balancer_policy()))
    moves = len(world.run_for(60).started_handoffs(since))
    assert 0 < modelled.move_count == pytest.approx(moves, rel=0.2)
    assert modelled.hottest_load == pytest.approx(placement().hottest_load, rel=0.02)


def test_each_rule_has_one_default_among_its_tolerances():
    defaults = [variant.rule for variant in VARIANTS if variant.is_default]
    assert defaults == ["Ours", "Our fine tuning", "Uber", "Uber, no guard", "Mergify"]


@pytest.mark.parametrize("shards", [1, 400])
def test_the_command_reports_and_draws_the_tradeoff(tmp_path, capsys, shards):
    loads, plot = {f"s{n}": 1.0 for n in range(shards)}, tmp_path / "plot.svg"
    (tmp_path / "equal.csv").write_text("key,load\n" + "".join(f"{key},1\n" for key in loads))
    assert command.main(["--data", str(tmp_path), "--plot", str(plot), "--json"]) == 0
    lines = json.loads(capsys.readouterr().out)["tables"]["balance"]["lines"]
    assert [line[0] for line in lines] == [variant.label for variant in VARIANTS]
    for _, _, moves, moved_load in lines:
        percent = 100 * int(moves.split()[0]) / shards
        assert int(moved_load.split()[0]) == pytest.approx(percent, abs=0.7)
    radii = re.findall(r'<circle .* r="(.*?)"', plot.read_text())
    assert (len(radii), radii.count("6")) == (2 * (len(VARIANTS) - 1), 2 * 5)


@pytest.mark.heavy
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
