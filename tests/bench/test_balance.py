"""The balance benchmark, which compares our planner with hashing and two published rules.

Each method moves shards in passes; `run_pass(fleet, in_cooldown)` returns the keys that it moved.
`Uber` moves shards from executors above 1.15 times the mean load to the coldest, if that is below
0.9 times the mean or the hottest has reached 1.3 times. `Mergify` unloads an executor above 1.25
times the mean until it is at 1.10 times. A *snapshot* here is a CSV file of shard loads.

`fleet_of([6, 3], [5])` has two executors: the first runs `a0` with load 6 and `a1` with load 3, and
the second runs `b0`. `run_until_stable(method, fleet)` repeats passes until nothing moves, and
`hottest` is the highest executor load. A *guarded* Uber rule skips a move that would overload its
target.

`Uber` and `Mergify` are named after the companies that published the rules. `Ours` is the product's
planner, and `Hashing` keeps the hashed placement from which all methods start. Our planner starts
when a move would close a load gap of `start_gap` times the mean load, and continues down to
`stop_gap`. It takes no load off an executor at or below `quiet_mark`. `high_mark` is the highest
acceptable utilisation.
"""

import gzip
import json
import tomllib
from collections.abc import Collection
from pathlib import Path

import pytest

from bench.balance import command, replay, solver
from bench.balance.fleet import Fleet
from bench.balance.methods import Hashing, Mergify, Uber, run_until_stable
from bench.balance.ours import TIGHT_GAP, Ours
from coordinator.core.planner import best_possible
from tests.rig.load_snapshots import Snapshot, executor_counts, read_folder, read_snapshot

ROOT = Path(__file__).parents[2]
DATA = ROOT / "bench" / "data"


def fleet_of(*shard_loads: list[float]) -> Fleet:
    """One executor per list of loads. The first has shards `a0`, `a1`, the second `b0`, `b1`."""
    named = [
        (f"{chr(97 + at)}{number}", at, load)
        for at, shards in enumerate(shard_loads)
        for number, load in enumerate(shards)
    ]
    loads = {key: load for key, _, load in named}
    return Fleet(loads, {key: at for key, at, _ in named}, len(shard_loads))


def test_uber_moves_the_shard_that_brings_hot_and_coldest_closest_together() -> None:
    fleet = fleet_of([6, 3, 1], [5], [1])
    assert Uber().run_pass(fleet, in_cooldown=()) == ["a1"]
    assert fleet.owners["a1"] == 2  # loads 10 and 1 become 7 and 4


def test_uber_moves_nothing_while_all_loads_are_near_the_mean() -> None:
    # Moving the shard of load 1 would help, but 11 is below 1.15 times the mean of 10.
    assert Uber().run_pass(fleet_of([10, 1], [9.1], [9.9]), in_cooldown=()) == []


def test_uber_does_not_make_the_cold_host_hot_unless_it_is_unguarded() -> None:
    assert Uber().run_pass(fleet_of([10, 2], [4], [5]), in_cooldown=()) == ["a1"]
    # This move raises the target to 9, above 1.15 times the mean of 6.33.
    assert Uber(is_guarded=False).run_pass(fleet_of([6, 5], [4], [4]), in_cooldown=()) == ["a1"]
    assert Uber().run_pass(fleet_of([6, 5], [4], [4]), in_cooldown=()) == []


def test_uber_skips_shards_in_cooldown_and_moves_one_shard_in_a_hundred() -> None:
    fleet = fleet_of([1.0] * 200, [1.0] * 20)
    assert len(Uber().run_pass(fleet, in_cooldown=())) == 3  # 1 % of 220, rounded up
    assert Uber().run_pass(fleet_of([6, 3], [1]), in_cooldown={"a0", "a1"}) == []


def test_uber_uses_any_target_once_the_hottest_is_far_above_the_mean() -> None:
    # No executor is below 0.9 times the mean. The hottest is at 1.29 times, and then at 1.45.
    fleet = fleet_of([9, 5], [9.8], [9.8], [9.8])
    assert Uber(is_guarded=False).run_pass(fleet, in_cooldown=()) == []
    hot = fleet_of([10, 4, 1, 0.6], [9.8], [9.8], [9.8], [9.8], [9.8])
    assert Uber().run_pass(hot, in_cooldown=()) == ["a2"]


def test_mergify_unloads_from_its_high_to_its_low_mark_with_two_moves_per_pass() -> None:
    fleet = fleet_of([1.0] * 20, [1.0] * 8, [1.0] * 8)
    method = Mergify()
    assert len(method.run_pass(fleet, in_cooldown=())) == 2
    run_until_stable(method, fleet)
    assert fleet.totals[0] <= 1.10 * fleet.mean
    assert fleet.totals[0] > 1.10 * fleet.mean - 1.0  # no move more than needed
    assert (
        Mergify().run_pass(fleet_of([14], [10], [10]), in_cooldown=()) == []
    )  # 1.24 times the mean


def test_mergify_makes_no_move_that_only_overloads_another_executor() -> None:
    assert Mergify().run_pass(fleet_of([9, 0.1], [5, 4], [4]), in_cooldown=()) == []


def test_a_method_that_never_converges_is_an_error() -> None:
    class MovesForever:
        def run_pass(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:
            assert not in_cooldown
            fleet.move("a0", 1 - fleet.owners["a0"])
            return ["a0"]

    with pytest.raises(RuntimeError, match="does not converge"):
        run_until_stable(MovesForever(), fleet_of([1.0], []))


def test_snapshots_are_any_files_of_key_and_load_gzipped_or_not(tmp_path: Path) -> None:
    (tmp_path / "b.csv").write_text("key,load\nx,1\ny,2.5\n")
    with gzip.open(tmp_path / "a.csv.gz", "wt") as out:
        out.write("key,load\nz,0\n")
    (tmp_path / "c.csv").write_text("key,cells\nz,0\n")
    (tmp_path / "README.md").write_text("key,load\n")
    assert [(snapshot.name, snapshot.loads) for snapshot in read_folder(tmp_path)] == [
        ("a", {"z": 0.0}),
        ("b", {"x": 1.0, "y": 2.5}),
    ]


@pytest.mark.parametrize(
    "text",
    ["Key,Load\nx,1.5", "key, load\nx, 1.5", "load;key\n1,5;x", "key,load\nx,1.5\nTotal,1.5"],
)
def test_snapshots_may_come_from_a_spreadsheet(tmp_path: Path, text: str) -> None:
    (tmp_path / "a.csv").write_text(text)
    assert [snapshot.loads for snapshot in read_folder(tmp_path)] == [{"x": 1.5}]


@pytest.mark.parametrize("load", ["-1", "nan", "inf"])
def test_an_invalid_load_is_an_error(tmp_path: Path, load: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text(f"key,load\nx,{load}\n")
    with pytest.raises(ValueError, match="'x'"):
        read_snapshot(path)


def test_a_snapshot_is_run_with_two_different_executor_counts() -> None:
    """The first count depends on the number of shards, and is 6 for all of these.

    The second is the largest, up to the first, at which no shard exceeds the mean executor load. It
    is at least 2, and is halved if it equals the first.
    """
    even = Snapshot("even", {f"s{at}": 1.0 for at in range(53)})
    assert executor_counts(even) == (6, 3)
    heavy = Snapshot("heavy", {**even.loads, "x": 13.0})
    assert executor_counts(heavy) == (6, 5)  # 66 / 5 >= 13
    assert executor_counts(Snapshot("alone", {"x": 1.0, "y": 0.0})) == (6, 2)
    assert executor_counts(Snapshot("idle", {"x": 0.0})) == (6, 3)


def hashed_fleet(name, executor_count):
    return Fleet.hashed(read_snapshot(DATA / name).loads, executor_count)


@pytest.mark.parametrize(
    ("name", "executor_count"), [("flights_routes_week.csv.gz", 10), ("mergify_like.csv", 9)]
)
def test_the_planner_beats_the_uber_rule_and_can_get_near_the_bound(name, executor_count):
    # With `TIGHT_GAP`, our planner balances as far as it can, whatever the moves cost.
    methods = [Hashing(), Uber(), Ours(), Ours(start_gap=TIGHT_GAP, stop_gap=TIGHT_GAP)]
    start, uber, ours, tight = (
        run_until_stable(method, hashed_fleet(name, executor_count)) for method in methods
    )
    bound = best_possible(start.loads, [1.0] * executor_count).max
    assert start.hottest > uber.hottest > ours.hottest >= tight.hottest >= bound
    assert tight.hottest <= 1.015 * bound


@pytest.mark.parametrize("processes", range(8, 17))
def test_the_policy_for_small_tenants_is_no_worse_than_mergifys_rule(processes):
    """Loads are in percent of a core, and Mergify's marks are the published ones."""
    settings = tomllib.loads((ROOT / "configs" / "policies" / "small-tenants.toml").read_text())
    shipped = settings["namespaces"]["tenants"]["policy"]["balancer"]
    assert (shipped["quiet_mark"], shipped["high_mark"]) == (0.65, 0.75)
    methods = [
        Ours(shipped["start_gap"], shipped["stop_gap"], quiet_mark=65.0),
        # `mean=1.0` makes the thresholds absolute loads. A move must gain at least 2.
        Mergify(high=75, low=65, improvement=2, mean=1.0),
    ]
    ours, theirs = (
        run_until_stable(method, hashed_fleet("mergify_like.csv", processes)) for method in methods
    )
    assert ours.hottest <= theirs.hottest + 1e-9
    # Ours ends below the quiet mark, where it stops balancing, or within 4 % of the best possible.
    assert ours.hottest <= max(65.0, 1.04 * best_possible(ours.loads, [1.0] * processes).max)
    assert ours.moves <= 10


@pytest.mark.long
def test_eight_weeks_of_flights_stay_near_the_best_possible_with_few_moves():
    # Hourly loads from real flight data. The replay smooths them over `horizon_h` hours, and leaves
    # a moved shard in place for `cooldown_h` hours.
    series = replay.read_flights()
    # The excess is how far the hottest executor is above the best possible, on average.
    uber_excess, _ = replay.replay(series, Uber(), horizon_h=72, cooldown_h=0)
    excess, moves = replay.replay(series, Ours(), horizon_h=72, cooldown_h=18)
    assert excess <= min(0.06, 0.9 * uber_excess)
    assert moves <= 20


@pytest.mark.skipif(not solver.is_installed(), reason="OR-tools is not installed")
def test_the_solver_finds_the_best_placement_of_a_small_fleet():
    assert solver.improve(fleet_of([3, 3, 2, 2, 2], []), seconds=1).hottest == 6  # 3+3, 2+2+2


def test_a_planner_pass_that_runs_out_of_moves_is_marked_unfinished():
    method = Ours()
    moved = method.run_pass(fleet_of([1.0] * 300, [1.0] * 20, [1.0] * 40), in_cooldown=())
    assert len(moved) == 4  # 1 % of 360
    assert method.is_unfinished


def test_the_command_compares_the_methods_on_other_data(tmp_path, capsys):
    (tmp_path / "small.csv").write_text("key,load\n" + "".join(f"s{n},{n}\n" for n in range(40)))
    assert command.main(["--data", str(tmp_path), "--solver-seconds", "0", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)["tables"]["balance"]
    case = dict(zip(table["head"], table["lines"][0], strict=True))
    # Each cell is the hottest executor's load relative to the lower bound.
    assert float(case["Hashing"]) > float(case["Ours, tight"]) >= float(case["Bound"]) == 1.0


@pytest.mark.parametrize(("name", "message"), [("", "no CSV file"), ("absent", "No such file")])
def test_missing_data_is_explained(tmp_path, capsys, name, message):
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main(["--data", str(tmp_path / name), "--solver-seconds", "0"])
    assert message in capsys.readouterr().err
