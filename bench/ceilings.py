"""Compares balancing under a memory ceiling with CP-SAT:
Each executor may hold 1.25 times the mean memory. Shards are placed before their loads are known,
and then balanced at level `tight`, with each moving shard counted at both ends. The solver may
choose any placement under the same ceiling. It starts from the planner's result and has little
time, so its proven lower bound is reported too. Needs OR-tools (`pip install '.[bench]'`).
"""

from collections.abc import Mapping, Sequence
from importlib import import_module
from math import floor, fsum
from pathlib import Path
from typing import Any, Final

from bench.balance.solver import UNITS_PER_MEAN, WORKERS, is_installed
from bench.cli import make_parser
from shard_coordinator.errors import BadFile
from tests.rig.ceilings import Case, balance
from tests.rig.results import Row, lower_is_better, machine, publish

CASES: Final = (
    ("twitter_cache_kqps_wss", 4),
    ("azure_apps_calls_memory", 8),
    ("azure_apps_calls_memory", 20),
)


def solve(case: Case, hint: Mapping[str, str], seconds: float) -> tuple[float, float]:
    """Return the solver's best `Case.hottest`, starting from `hint`, and its proven lower bound.

    Loads are rounded down, so the bound also holds for the exact loads.
    """
    cp_model: Any = import_module("ortools.sat.python.cp_model")
    model, solver = cp_model.CpModel(), cp_model.CpSolver()
    scale = 50 * UNITS_PER_MEAN
    mean = fsum(case.loads.values()) / len(case.executors)
    units = {key: floor(load / mean * scale) for key, load in case.loads.items()}
    total = sum(units.values())
    hottest = model.new_int_var(max(total // len(case.executors), *units.values()), total, "")
    at = {key: {name: model.new_bool_var("") for name in case.executors} for key in units}
    for key, row in at.items():
        model.add_exactly_one(row.values())
        for name, is_there in row.items():
            model.add_hint(is_there, name == hint[key])
    for name in case.executors:
        model.add(sum(units[key] * at[key][name] for key in at) <= hottest)
        model.add(sum(case.memory[key] * at[key][name] for key in at) <= case.ceiling)
    model.add_hint(hottest, floor(case.hottest(hint) * scale) + 1)
    model.minimize(hottest)
    solver.parameters.max_time_in_seconds = seconds
    solver.parameters.num_workers = WORKERS
    solver.parameters.cp_model_presolve = False  # it would use up a short time limit
    if solver.solve(model) not in (cp_model.OPTIMAL, cp_model.FEASIBLE):
        raise SystemExit(f"CP-SAT found no placement in {seconds:g} s; raise --seconds")
    owners = {key: name for key in at for name in case.executors if solver.value(at[key][name])}
    return case.hottest(owners), solver.best_objective_bound / scale


def main(argv: Sequence[str]) -> int:
    parser = make_parser("ceilings", __doc__)
    parser.add_argument("--seconds", type=float, default=10.0, help="solver time per case")
    parser.add_argument("--data", type=Path, required=True, help="folder with the CSV files")
    args = parser.parse_args(argv)
    if not is_installed():
        parser.error("OR-tools is missing: pip install '.[bench]'")
    rows: list[Row] = []
    for data, executors in CASES:
        name = f"{data.partition('_')[0]}_{executors}"
        try:
            case = Case.read(data, executors, args.data)
        except (OSError, BadFile) as error:
            parser.error(str(error))
        owners, moves = balance(case)
        best, bound = solve(case, owners, args.seconds)
        rows += [
            lower_is_better(f"{name}_hottest", case.hottest(owners), "x mean", "bound", bound),
            Row(f"{name}_solver", best, "x mean"),
            Row(f"{name}_moves", moves, "moves"),
        ]
    publish(rows, machine(), as_json=args.json)
    return 0
