"""Runs the benchmarks in turn: `python -m bench [NAME ...] [--quick] [--keep]`.

Stores each one's output in `bench/results/NAME.jsonl`, prints the headline ratios and updates
docs/benchmarks.md. Exits with 0 only if every benchmark meets its targets.
"""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from bench.headlines import HEADLINES, headline_table
from bench.report import PAGE, RESULTS, read_runs, store_run, update_page
from tests.rig.results import module_of, progress

BENCHES: Final[dict[str, tuple[str, ...]]] = {
    "consensus": (),
    "api": (),
    "peers": (),
    "fanout": (),
    "fanout-1000": ("--routers", "1000"),
    "fanout-10000": ("--routers", "10000"),
    "idle": (),
    "capacity": (),
    "capacity-all": ("--admit-all",),
    "failover": (),
    "failover-silent": ("--silent",),
    "moves": (),
    "lookups": (),
    "fleet": ("--compare", "--patience", "900"),
    "planner": (),
    "kit": (),
    "asgi": (),
    "scale": (),
    "scale-recovery": ("--recovery",),
    "scale-fixed": ("--kind", "fixed", "--no-growth"),
    "soak": ("--minutes", "30"),
}
"""Arguments by name, for the benchmarks that need no external data."""

QUICK: Final[dict[str, tuple[str, ...]]] = {
    "consensus": ("--rounds", "1"),
    "api": ("--rounds", "1", "--seconds", "0.5"),
    "peers": ("--rounds", "1", "--seconds", "1"),
    "fanout": ("--routers", "1000", "--changes", "2"),
    "idle": ("--executors", "250", "--seconds", "10"),
    "capacity": ("--executors", "100", "--step", "100"),
    "lookups": ("--keys", "1000"),
    "fleet": ("scale_out", "--size", "4", "--patience", "0"),
    "scale": ("--shards", "2000", "--executors", "50", "--no-growth", "--quick"),
    "asgi": ("--rounds", "1", "--settle", "2", "--seconds", "2"),
    "soak": ("--minutes", "1"),
}
"""Overrides for `--quick`, whose ratios are noisier and come from smaller fleets."""


def run(name: str, arguments: tuple[str, ...], folder: Path) -> bool:
    """Run one benchmark and store its results. Return whether it met its targets."""
    began = time.monotonic()
    progress(f"== bench.{name} {' '.join(arguments)}".rstrip())
    argv = [sys.executable, "-m", f"bench.{module_of(name)}", "--json", *arguments]
    result = subprocess.run(argv, stdout=subprocess.PIPE, text=True, check=False)
    if result.stdout.strip():
        store_run(folder, name, arguments, result.stdout)
    else:
        (folder / f"{name}.jsonl").unlink(missing_ok=True)  # or it would pass for this run's result
    progress(f"== bench.{name} ended with {result.returncode} in {time.monotonic() - began:.0f} s")
    return result.returncode == 0


def main() -> int:
    """Run the selected benchmarks and update the page."""
    parser = argparse.ArgumentParser(prog="bench", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"any of {', '.join(BENCHES)}")
    parser.add_argument(
        "--quick",
        action="store_true",
        help="short rounds and small fleets; without names, only the headline ratios",
    )
    parser.add_argument("--keep", action="store_true", help="do not update docs/benchmarks.md")
    args = parser.parse_args()
    unknown = [name for name in args.names if name not in BENCHES]
    if unknown:
        parser.error(f"unknown benchmark: {', '.join(unknown)}")
    quick, folder = (QUICK, RESULTS / "quick") if args.quick else ({}, RESULTS)
    names = args.names or list(HEADLINES if args.quick else BENCHES)
    failed = [
        name
        for name in names
        if not run(name, BENCHES[name] + quick.get(module_of(name), ()), folder)
    ]
    headlines = headline_table(names, read_runs(folder))
    if headlines.lines:
        print(headlines.markdown())
    progress(f"Results are in {os.path.relpath(folder)}")
    if not args.keep and not args.quick:
        updated = update_page(PAGE, read_runs(RESULTS))
        progress(f"Tables updated in {os.path.relpath(PAGE)}: {', '.join(updated) or 'none'}")
    if failed:
        progress(f"Failed or missed a target: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
