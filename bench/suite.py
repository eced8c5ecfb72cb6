"""Runs the benchmarks in turn, and writes their tables into bench/README.md.

A run that fails or sees wrong behaviour leaves its tables unchanged, and the exit status is then 1.
Each table of the web benchmark is a run of its own, such as `web-counter`. `web` names them all.
A run that needs the data of `--series`, `--days` or `--data` is skipped without that option.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from bench.cli import Result, print_result
from bench.page import PAGE_PATH, insert_tables
from bench.web.command import TABLES as WEB_TABLES
from tests.rig.results import Table, print_progress


class Arguments(NamedTuple):
    """A benchmark's command-line arguments in a full run, and in a `--quick` run.

    `DIR` and `FILE` stand for the user's paths, which stay off the page.
    """

    full: str
    quick: str


_ONE_DAY: Final = "--draws 1 --heartbeat 10 --days=bench/data/azure_calls.csv.gz"
_ALL_DAYS: Final = "--heartbeat 10 --days DIR"
_FLAT_DAY: Final = f"{_ALL_DAYS} --only planetlab_a"
_TWO_DAYS: Final = f"{_FLAT_DAY} azure_calls"
_FEW_CALLS: Final = "--rounds 1 --seconds 0.1 --keys 100"
_TENFOLD: Final = "--keys 10000 --state-bytes 100"

ARGUMENTS_BY_BENCHMARK: Final = {
    "compare": Arguments(full="", quick="--rounds 1 --shards 100"),
    "load": Arguments(full="--series FILE", quick="step --seeds 0 --warm-up 30 --seconds 30"),
    "load-generated": Arguments(
        full="generated --seeds 2000-2099", quick="generated --seeds 3-4 --warm-up 30 --seconds 30"
    ),
    "load-real": Arguments(
        full="--real", quick="step --real --seeds 0 --workers 2 --warm-up 5 --seconds 10"
    ),
    "day-rules": Arguments(
        full="rules --heartbeat 10 --days DIR --plot docs/day.svg",
        quick="rules --hours 2 --draws 1",
    ),
    "day-policies": Arguments(
        full="policies --draws 1 --heartbeat 10",
        quick=f"policies --hours 2 {_ONE_DAY}",
    ),
    **{
        f"day-{name}": Arguments(full=f"{part} {options}", quick=f"{part} --hours 2 {_ONE_DAY}")
        for name, part, options in (
            ("executors", "executors", f"--hours 8 {_ALL_DAYS}"),
            ("capacity", "capacity", _ONE_DAY),
            ("large", "large", f"--hours 2 --busy 55 --draws 1 {_ALL_DAYS}"),
            ("autoscale", "autoscale", f"--hours 8 --draws 1 {_TWO_DAYS}"),
            ("autoscale-cycle", "autoscale --shape cycle", f"--draws 1 {_FLAT_DAY}"),
            ("autoscale-doubling", "autoscale --shape doubling", f"--hours 2 {_FLAT_DAY}"),
        )
    },
    "balance": Arguments(full="--data DIR", quick=""),
    "balance-spread": Arguments(
        full="--spread --data DIR --solver-seconds 1", quick="--spread --solver-seconds 1"
    ),
    "meter": Arguments(full="", quick="--rounds 1 --only task def"),
    "tenants": Arguments(full="", quick="--rounds 1 --quick"),
    "jobs-faults": Arguments(full="faults", quick="faults --rounds 1"),
    "jobs-idle": Arguments(full="idle", quick="idle --rounds 1 --quick"),
    "jobs-list": Arguments(full="list", quick="list --rounds 1 --quick"),
    "commands": Arguments(full="", quick="--rounds 1"),
    "fleet": Arguments(
        full="scale_out hot_shard rolling_restart half_killed database_down kills_and_pauses",
        quick="scale_out --size 4 --seeds 0",
    ),
    "incidents": Arguments(full="", quick="--quick"),
    "errors": Arguments(full="", quick="failing --rounds 1 --seconds 5"),
    "skew": Arguments(full="", quick="hot --quick"),
    "memory": Arguments(full="", quick="lost --rounds 1 --seconds 5"),
    "failover": Arguments(full="", quick="--rounds 1"),
    "failover-fleet": Arguments(
        full="--fleet 1000 --real 100 --rounds 2", quick="--fleet 10 --real 5 --rounds 1"
    ),
    "handoff": Arguments(full="", quick="--rounds 1 --moves 20"),
    "deploys": Arguments(full="", quick="--rounds 1 --workers 4"),
    "drains": Arguments(full="", quick="--rounds 1 --tenants 100"),
    "heartbeats": Arguments(full="", quick="--rounds 1 --seconds 1"),
    "writes": Arguments(full="", quick="--rounds 1 --seconds 1"),
    "routers": Arguments(full="", quick="--rounds 1 --routers 200"),
    **{
        f"calls-{name}": Arguments(full=f"{parts} {size}", quick=f"{parts} {_FEW_CALLS}")
        for name, parts, size in (
            ("rivals", "--streams --messages", ""),
            ("tenfold", "--streams --messages --no-costs", f"{_TENFOLD} --rounds 3"),
            ("streams", "--workloads --messages", "--rounds 3"),
            ("messages", "--workloads --streams", ""),
        )
    },
    "batches": Arguments(full="", quick="--rounds 1 --keys 100 1000"),
    "fanout": Arguments(full="", quick="--rounds 1 --routers 50 --executors 50"),
    "scale": Arguments(full="", quick="--rounds 1 --shards 2000 --executors 50"),
    "wakes-size": Arguments(full="size", quick="size --rounds 1 --keys 20000"),
    "wakes-wave": Arguments(full="wave", quick="wave --rounds 1 --keys 1000"),
    "leader-busy": Arguments(full="busy", quick="busy --quick"),
    "leader-idle": Arguments(full="idle", quick="idle --quick"),
    "capacity": Arguments(full="", quick="--quick"),
    **{
        f"web-{table}": Arguments(full=" ".join(parts), quick=" ".join([*parts, "--quick"]))
        for table, (_, parts) in WEB_TABLES.items()
    },
    "stored": Arguments(full="", quick="--rounds 1 --new-keys 300 --many-keys 1000"),
    "values": Arguments(full="", quick="--rounds 1"),
}

PRINTED_ONLY: Final = {
    "balance",
    "balance-spread",
    "batches",
    "commands",
    "day-autoscale-doubling",
    "day-large",
    "day-policies",
    "deploys",
    "drains",
    "fanout",
    "fleet",
    "handoff",
    "jobs-faults",
    "jobs-idle",
    "jobs-list",
    "leader-busy",
    "leader-idle",
    "load",
    "load-real",
    "meter",
    "stored",
    "web-documents",
    "web-memory",
    "web-rates",
    "web-rooms",
}
"""The runs that have no table on the page, because no claim or advice rests on them."""
_PRINTED_TABLES: Final = {"errors-others", "skew-latency"}
"""Further tables that stay off the page, of runs that have one there."""


def select_runs(names: Sequence[str]) -> list[str]:
    """Return the runs that have one of these names, or belong to a benchmark that has."""
    return [
        run
        for name in names
        for run in ARGUMENTS_BY_BENCHMARK
        if name in {run, run.partition("-")[0]}
    ]


def _for_page(run: str, result: Result) -> Result:
    """Return the part of a result that the page shows, which has no earlier release's figures."""
    tables = {name: table for name, table in result.tables.items() if name not in _PRINTED_TABLES}
    if both := tables.get("compare"):
        tables["compare"] = Table(both.head[:2], [line[:2] for line in both.lines])
    if run == "calls-tenfold":
        calls = tables["calls"]  # only the two ratios of the rows that have a rival
        head, *lines = ([*row[:3], row[4]] for row in (calls.head, *calls.lines) if row[1])
        tables = {run: Table(head, lines)}
    return replace(result, tables=tables)


def run_and_update_page(name: str, *, is_quick: bool, paths: Mapping[str, Path | None]) -> bool:
    """Run one benchmark in its own process, and return whether it succeeded."""
    variants = ARGUMENTS_BY_BENCHMARK[name]
    arguments = [name.partition("-")[0], *(variants.quick if is_quick else variants.full).split()]
    command = " ".join(["python -m bench", *arguments])
    for option in paths.keys() & arguments:
        if paths[option] is None:
            print_progress(f"== {name} is skipped: it needs {option}")
            return True
        arguments[arguments.index(option) + 1] = str(paths[option])
    print_progress(f"== {command}")
    argv = [sys.executable, "-m", "bench", *arguments, "--json"]
    began_at = time.monotonic()
    process = subprocess.run(argv, stdout=subprocess.PIPE, check=False)
    elapsed_s = time.monotonic() - began_at
    print_progress(f"== {name} ended with {process.returncode} in {elapsed_s:.0f} s")
    if not process.stdout:  # it crashed before it had a result
        return False
    result = msgspec.json.decode(process.stdout, type=Result)
    print_result(result, as_json=False)
    if process.returncode != 0:
        return False
    if name in PRINTED_ONLY:
        return True
    # A quick run does not write the page, but still checks that each table has a section there.
    page = insert_tables(PAGE_PATH.read_text(encoding="utf-8"), _for_page(name, result), command)
    if not is_quick:
        PAGE_PATH.write_text(page, encoding="utf-8")
    return True


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench all", description=__doc__)
    all_names = list(ARGUMENTS_BY_BENCHMARK)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"any of {', '.join(all_names)}")
    parser.add_argument("--quick", action="store_true", help="small sizes; keeps the page as it is")
    parser.add_argument(
        "--data", type=Path, metavar="DIR", help="the key,load CSV files for balance"
    )
    parser.add_argument("--series", type=Path, metavar="FILE", help="the series to replay")
    parser.add_argument("--days", type=Path, metavar="DIR", help="the recorded days")
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if not select_runs([name])]:
        parser.error(f"unknown benchmark: {', '.join(unknown)}")
    paths = {"--data": args.data, "--series": args.series, "--days": args.days}
    failed = []
    for name in select_runs(args.names) or all_names:
        has_succeeded = run_and_update_page(name, is_quick=args.quick, paths=paths)
        if not has_succeeded:
            failed.append(name)
    if failed:
        print_progress(f"Failed: {', '.join(failed)}")
    return 1 if failed else 0
