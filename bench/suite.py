"""Runs the benchmarks that need no external data, in turn.

Stores each run's output in `bench/results/RUN.jsonl` and updates docs/benchmarks.md. Exits with 1
if a run fails or sees wrong behaviour.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.report import PAGE, RESULTS, read_runs, store_run, update_page
from tests.rig.results import progress

RUNS: Final[dict[str, tuple[str, ...]]] = {
    "writes": (),
    "peers": (),
    "fanout": (),
    "fanout-1000": ("--routers", "1000"),
    "fanout-10000": ("--routers", "10000"),
    "capacity": (),
    "failover": (),
    "failover-silent": ("--silent",),
    "moves": (),
    "fleet": ("--compare", "--patience", "900"),
    "web": (),
    "scale": (),
    "scale-recovery": ("--recovery",),
    "scale-fixed": ("--kind", "fixed"),
    "soak": ("--minutes", "30"),
}
"""Arguments by run. A suffix after a dash names a variant of a benchmark."""

QUICK: Final[dict[str, tuple[str, ...]]] = {
    "writes": ("--rounds", "1"),
    "peers": ("--rounds", "1", "--seconds", "1"),
    "fanout": ("--routers", "1000", "--changes", "2"),
    "capacity": ("--quick",),
    "failover": ("--kills", "2"),
    "moves": ("--moves", "20"),
    "fleet": ("scale_out", "--size", "4", "--patience", "0"),
    "scale": ("--shards", "2000", "--executors", "50", "--quick"),
    "web": ("--quick",),
    "soak": ("--minutes", "1"),
}
"""Overrides for `--quick`, by benchmark."""


def run(name: str, folder: Path, *, is_quick: bool) -> bool:
    """Run one benchmark in its own process and store its results. Return whether it succeeded."""
    began, benchmark = time.monotonic(), name.partition("-")[0]
    arguments = [benchmark, *RUNS[name], *(QUICK[benchmark] if is_quick else ())]
    progress(f"== {' '.join(arguments)}")
    argv = [sys.executable, "-m", "bench", *arguments, "--json"]
    result = subprocess.run(argv, stdout=subprocess.PIPE, text=True, check=False)
    if result.stdout.strip():
        store_run(folder, name, arguments, result.stdout)
    else:
        (folder / f"{name}.jsonl").unlink(missing_ok=True)  # or it would pass for this run's result
    progress(f"== {name} ended with {result.returncode} in {time.monotonic() - began:.0f} s")
    return result.returncode == 0


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench all", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="RUN", help=f"any of {', '.join(RUNS)}")
    parser.add_argument("--quick", action="store_true", help="small sizes; implies --keep")
    parser.add_argument("--keep", action="store_true", help="do not update docs/benchmarks.md")
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in RUNS]:
        parser.error(f"unknown run: {', '.join(unknown)}")
    folder = RESULTS / "quick" if args.quick else RESULTS
    failed = [name for name in args.names or RUNS if not run(name, folder, is_quick=args.quick)]
    progress(f"Results are in {os.path.relpath(folder)}")
    if not args.keep and not args.quick:
        updated = update_page(PAGE, read_runs(RESULTS))
        progress(f"Tables updated in {os.path.relpath(PAGE)}: {', '.join(updated) or 'none'}")
    if failed:
        progress(f"Failed: {', '.join(failed)}")
    return 1 if failed else 0
