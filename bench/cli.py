"""The options, scratch folder and output that the benchmarks share."""

import argparse
import resource
import tempfile
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from tests.rig.results import Table, print_progress

LOG_TAIL_LINES: Final = 15


@dataclass(frozen=True, slots=True)
class Result:
    """The output of one benchmark."""

    tables: Mapping[str, Table]
    """Keyed by the name of their section in bench/README.md."""
    failures: Sequence[str] = ()
    """Wrong behaviour, such as a lost write. A slow result is not a failure."""
    notes: Sequence[str] = ()
    """Sentences for the tables' caption, such as the version of a compared system."""


def make_parser(name: str, description: str | None) -> argparse.ArgumentParser:
    """Return a benchmark's parser, with the `--json` option."""
    parser = argparse.ArgumentParser(
        prog=f"python -m bench {name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    return parser


def add_rounds_option(parser: argparse.ArgumentParser, default: int = 3) -> None:
    """Add the `--rounds` option."""
    parser.add_argument("--rounds", type=positive_int, default=default, help=f"default {default}")


def positive_int(text: str) -> int:
    """Parse an option's value as an integer above 0."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a whole number above 0, got {text!r}")
    return int(text)


def create_round_folder(root: Path) -> Path:
    """Create a folder for the files of one round."""
    return Path(tempfile.mkdtemp(dir=root))


def run_benchmark(
    measure: Callable[[Path], Coroutine[None, None, Result]], *, as_json: bool
) -> int:
    """Measure in a scratch folder, print the result and return the exit status."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # thousands of connections
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-bench-") as folder:
        try:
            result = uvloop.run(measure(Path(folder)))
        except Exception:
            print_log_tails(Path(folder))
            raise
    return print_result(result, as_json=as_json)


def print_result(result: Result, *, as_json: bool) -> int:
    """Print the result to stdout and return the exit status."""
    if as_json:
        print(msgspec.json.encode(result).decode())
    else:
        tables = [f"{table.markdown()}\n" for table in result.tables.values()]
        failures = [f"FAILED: {failure}" for failure in result.failures]
        print(*tables, *result.notes, *failures, sep="\n", flush=True)
    return 1 if result.failures else 0


def print_log_tails(folder: Path) -> None:
    """Print the end of each server's log to stderr."""
    for path in sorted(folder.rglob("*.log"), key=lambda log: log.stat().st_mtime):
        for line in path.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]:
            print_progress(f"{path.stem}: {line}")
