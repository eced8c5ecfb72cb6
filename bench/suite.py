"""Runs the benchmarks in turn, and writes their tables into docs/benchmarks.md.

A run that fails or sees wrong behaviour leaves its tables unchanged, and the exit status is then 1.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from bench.cli import Result, print_result
from bench.page import PAGE, with_result
from tests.rig.results import print_progress


class Options(NamedTuple):
    """A benchmark's command-line options for the page, and for `--quick`."""

    full: str
    quick: str


RUNS: Final = {
    "balance": Options("", "--solver-seconds 0"),
    "fleet": Options(
        "scale_out hot_shard rolling_restart half_killed database_down kills_and_pauses",
        "scale_out --size 4 --seeds 0",
    ),
    "failover": Options("", "--rounds 1"),
    "handoff": Options("", "--rounds 1 --moves 20"),
    "heartbeats": Options("", "--rounds 1 --seconds 1"),
    "writes": Options("", "--rounds 1 --seconds 1"),
    "routers": Options("", "--rounds 1 --routers 200"),
    "scale": Options("", "--rounds 1 --shards 2000 --executors 50"),
    "capacity": Options("", "--quick"),
    "web": Options("", "--quick"),
}


def run(name: str, *, is_quick: bool) -> bool:
    """Run one benchmark in its own process, and return whether it succeeded."""
    arguments = [name, *(RUNS[name].quick if is_quick else RUNS[name].full).split()]
    command, began = " ".join(["python -m bench", *arguments]), time.monotonic()
    print_progress(f"== {command}")
    argv = [sys.executable, "-m", "bench", *arguments, "--json"]
    process = subprocess.run(argv, stdout=subprocess.PIPE, check=False)
    print_progress(f"== {name} ended with {process.returncode} in {time.monotonic() - began:.0f} s")
    if not process.stdout:
        return False
    result = msgspec.json.decode(process.stdout, type=Result)
    print_result(result, as_json=False)
    if process.returncode != 0:
        return False
    # A quick run does not write the page, but still checks that each table has a section there.
    page = with_result(PAGE.read_text(encoding="utf-8"), result, command)
    if not is_quick:
        PAGE.write_text(page, encoding="utf-8")
    return True


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench all", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"any of {', '.join(RUNS)}")
    parser.add_argument("--quick", action="store_true", help="small sizes; keeps the page as it is")
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in RUNS]:
        parser.error(f"unknown benchmark: {', '.join(unknown)}")
    failed = [name for name in args.names or RUNS if not run(name, is_quick=args.quick)]
    if failed:
        print_progress(f"Failed: {', '.join(failed)}")
    return 1 if failed else 0
