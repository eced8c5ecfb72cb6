"""Run seeded fault scripts against a simulated cluster on a virtual clock.

A seed determines a script: a numbered list of faults. The scope selects what is simulated: Raft
alone (consensus) or with damaged states (outvoted), nodes with their clients (system), those with
pools and ceilings (limits), with shards that end by themselves (ending), with counters in a
`Stored` (stored), with failing tasks and a list of keys (tasks), or with a job (scheduled). The
first failing script is shrunk to the lines that it needs to fail.

To show that a safety measure is needed, --without disables it. The measures are our patches to the
Raft library in the first two scopes, and ownership rules in the others.
"""

import argparse
import json
import logging
import sys
from pathlib import Path
from typing import Any

from tests.sim.runner import RunOptions, SourceMismatch, repeat_command, run
from tests.sim.scopes import CONSENSUS, SCOPES
from tests.sim.shrink import shrink


def _parse_seeds(text: str) -> range:
    first, _, last = text.partition("-")
    try:
        seeds = range(int(first), int(last or first) + 1)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not A-B") from None
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text!r} holds no seed")
    return seeds


def _parse_jobs(text: str) -> int:
    if not text.isdigit() or not 1 <= int(text) <= 64:
        raise argparse.ArgumentTypeError("1 to 64")
    return int(text)


def _parse_line_numbers(text: str) -> tuple[int, ...]:
    parts = [] if text == "none" else text.split(",")
    if not all(part.isdigit() for part in parts):
        raise argparse.ArgumentTypeError("line numbers of a script, or none")
    return tuple(map(int, parts))


def _parse_seconds(text: str) -> float:
    if not text.isdigit():
        raise argparse.ArgumentTypeError("whole seconds; 0 shrinks nothing")
    return float(text)


def main(arguments: list[str] | None = None) -> int:
    """Return 0 only if every seed passes. Invalid arguments exit with status 2."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--scope", choices=tuple(SCOPES), default=CONSENSUS.name)
    parser.add_argument("--seeds", type=_parse_seeds, default=range(200), metavar="A-B")
    parser.add_argument("--json", action="store_true", help="print the summary as a JSON line")
    parser.add_argument("--jobs", type=_parse_jobs, default=1, metavar="N")
    parser.add_argument(
        "--resume", type=Path, metavar="FILE", help="save outcomes here and skip saved seeds"
    )
    parser.add_argument(
        "--without",
        action="append",
        default=[],
        metavar="NAME[,NAME]",
        help="disable these patches or rules",
    )
    parser.add_argument(
        "--only",
        type=_parse_line_numbers,
        metavar="N[,N]",
        help="run only these lines of one seed's script",
    )
    parser.add_argument(
        "--shrink",
        type=_parse_seconds,
        default=60.0,
        metavar="S",
        help="seconds to spend minimizing the first failing script",
    )
    args = parser.parse_args(arguments)
    if args.only is not None and (len(args.seeds) > 1 or args.resume is not None):
        # A partial script has another outcome than its seed, so it must not be saved by --resume.
        parser.error("--only needs a single seed, and cannot be used with --resume")
    named = ",".join(args.without).split(",")
    without = tuple(dict.fromkeys(name for name in named if name))  # in order, without repeats
    known = SCOPES[args.scope].rules
    unknown = sorted(set(without) - set(known))
    if unknown:
        parser.error(f"--without: unknown {', '.join(unknown)}; one of {', '.join(known)}")
    options = RunOptions(
        seeds=args.seeds,
        without=without,
        jobs=args.jobs,
        resume=args.resume,
        only=args.only,
        scope=args.scope,
    )
    try:
        summary = run(options, sys.stderr)
    except SourceMismatch as error:  # another version of the source wrote the --resume file
        print(error, file=sys.stderr)
        return 2
    if args.shrink and summary["first_failure"] is not None:
        _shrink(summary["first_failure"], options, args.shrink)
    print(json.dumps(summary) if args.json else _format_summary(summary), flush=True)
    return 1 if summary["failed"] else 0


def _shrink(failure: Any, options: RunOptions, seconds: float) -> None:
    """Print the minimized script of a failure and add it to the summary."""
    logging.disable(logging.CRITICAL)
    seed = failure["seed"]
    try:
        minimal = shrink(
            seed,
            options.without,
            seconds=seconds,
            only=options.only,
            scope=SCOPES[options.scope],
        )
    finally:
        logging.disable(logging.NOTSET)
    repeat = repeat_command(seed, options.without, minimal.numbers, scope=options.scope)
    failure["repeat"] = repeat
    print(
        f"seed {seed} shrunk from {minimal.original_length} faults to {len(minimal.events)}:\n"
        + "".join(f"  {event}\n" for event in minimal.events)
        + f"  {minimal.violation}\n  repeat: {repeat}",
        file=sys.stderr,
    )


def _format_summary(summary: dict[str, object]) -> str:
    return "  ".join(f"{key}: {value}" for key, value in summary.items())


if __name__ == "__main__":
    sys.exit(main())
