"""Runs many seeds of one simulation (a *scope*, see `scopes.py`) and summarizes their outcomes.

This is the body of `python -m tests.sim`. A seed determines a *script*, a numbered list of faults.
Its outcome has a `violation` if an invariant broke.

Seeds can run in parallel. A *resume file* stores each outcome as a JSON line, so that a later run
skips those seeds. It is valid for one version of the source, which its first line identifies.
"""

import contextlib
import hashlib
import json
import logging
import multiprocessing
import subprocess
import time
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TextIO

from tests.sim.scopes import CONSENSUS, SCOPES, Outcome, Scope

ROOT: Final = Path(__file__).resolve().parents[2]
PROGRESS_S: Final = 2.0
"""The time between two progress lines if the output is not a terminal."""
BAR_WIDTH: Final = 24


class SourceMismatch(Exception):  # noqa: N818 - the name states the problem
    """The resume file was written by another version of the source."""


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The command-line options."""

    seeds: range
    without: tuple[str, ...] = ()
    """The safety rules, or fixes to the Raft library, to disable in order to show their effect."""
    jobs: int = 1
    resume: Path | None = None
    only: tuple[int, ...] | None = None
    """Run only these lines of the script."""
    scope: str = CONSENSUS.name

    def repeat_command(self, seed: int) -> str:
        """Return the command that reproduces a seed with these options."""
        return repeat_command(seed, self.without, self.only, scope=self.scope)


def run(options: RunOptions, progress: TextIO | None = None) -> dict[str, object]:
    """Run the requested seeds and summarize them, including those in the resume file."""
    started = time.monotonic()
    # `resumed` and `done` map a seed to its outcome and the CPU seconds that it took.
    resumed = dict(_read_resume_file(options)) if options.resume is not None else {}
    done = {seed: resumed[seed] for seed in options.seeds if seed in resumed}
    left = [seed for seed in options.seeds if seed not in done]
    bar = ProgressBar(len(options.seeds), len(done), progress)
    with (
        contextlib.closing(_run_seeds(left, options)) as outcomes,
        _open_resume_file(options) as file,
    ):
        for outcome, cpu_s in outcomes:
            done[outcome.seed] = (outcome, cpu_s)
            if file is not None:
                row = {"without": options.without, "cpu_s": cpu_s, **_outcome_fields(outcome)}
                file.write(json.dumps(row) + "\n")
                file.flush()
            if outcome.violation is not None:
                bar.print_line(f"seed {outcome.seed}: {outcome.violation}")
                bar.print_line(f"  repeat: {options.repeat_command(outcome.seed)}")
            bar.update(len(done))
    bar.end()
    ordered = [done[seed] for seed in sorted(done)]
    return _summary(options, ordered, time.monotonic() - started)


class ProgressBar:
    """A progress bar, updated in place on a terminal and printed periodically otherwise."""

    def __init__(self, total: int, done: int, out: TextIO | None) -> None:
        self._total = total
        self._resumed_count = done
        self._out = out
        self._is_terminal = out is not None and out.isatty()
        self._started = self._printed_at = time.monotonic()

    def text(self, done: int, elapsed_s: float) -> str:
        """Format the bar, the count and the estimated time left."""
        filled = BAR_WIDTH * done // self._total
        new_count = done - self._resumed_count
        left_s = elapsed_s / new_count * (self._total - done) if new_count else 0.0
        clock = f"{int(left_s) // 60}:{int(left_s) % 60:02}"
        return f"[{'#' * filled:{BAR_WIDTH}}] {done} of {self._total} seeds, {clock} left"

    def update(self, done: int) -> None:
        """Report progress, at a limited rate."""
        now = time.monotonic()
        if self._out is None or now - self._printed_at < (0.2 if self._is_terminal else PROGRESS_S):
            return
        self._printed_at = now
        end = "\r" if self._is_terminal else "\n"
        print(self.text(done, now - self._started), end=end, file=self._out, flush=True)

    def print_line(self, line: str) -> None:
        """Print a line that the bar does not overwrite."""
        if self._out is not None:
            print(f"\x1b[K{line}" if self._is_terminal else line, file=self._out, flush=True)

    def end(self) -> None:
        """Clear the progress line."""
        if self._is_terminal and self._out is not None:
            print("\x1b[K", end="", file=self._out, flush=True)


def repeat_command(
    seed: int,
    without: Sequence[str],
    only: Collection[int] | None = None,
    *,
    scope: str = CONSENSUS.name,
) -> str:
    """Return the command that reproduces a seed, or selected lines of its script."""
    without_flags = "".join(f" --without {name}" for name in without)
    lines = "" if only is None else f" --only {','.join(map(str, only)) or 'none'}"
    return f"python -m tests.sim --scope {scope} --seeds {seed}-{seed}{without_flags}{lines}"


def _summary(
    options: RunOptions, done: Sequence[tuple[Outcome, float]], seconds: float
) -> dict[str, object]:
    outcomes = [outcome for outcome, _ in done]
    failures = [outcome for outcome in outcomes if outcome.violation is not None]
    first = {"seed": failures[0].seed, "violation": failures[0].violation} if failures else None

    def total(key: str) -> int:
        return sum(getattr(outcome, key, 0) for outcome in outcomes)

    return {
        "scope": options.scope,
        "seeds": len(outcomes),
        "failed": len(failures),
        "first_failure": first,
        "crashes": total("crashes"),
        "partitions": total("partitions"),
        "moves": total("moves"),
        "seconds": round(seconds, 2),
        **{key: total(key) for key in SCOPES[options.scope].totalled_fields},
        "cpu_s_per_seed": round(sum(cpu_s for _, cpu_s in done) / max(1, len(done)), 3),
        "without": list(options.without),
    }


def _run_timed(seed: int, options: RunOptions) -> tuple[Outcome, float]:
    started = time.process_time()
    outcome = SCOPES[options.scope].run_seed(seed, options.without, options.only)
    return outcome, round(time.process_time() - started, 4)


def _run_seeds(seeds: Iterable[int], options: RunOptions) -> Generator[tuple[Outcome, float]]:
    run_one = partial(_run_timed, options=options)
    if options.jobs == 1:
        # Nodes log every fault, which is only noise over thousands of seeds.
        disabled = logging.root.manager.disable
        logging.disable(logging.CRITICAL)
        try:
            yield from map(run_one, seeds)
        finally:
            logging.disable(disabled)
        return
    context = multiprocessing.get_context("spawn")
    with context.Pool(options.jobs, _disable_logging) as pool:
        yield from pool.imap(run_one, seeds, chunksize=4)


def _disable_logging() -> None:
    logging.disable(logging.CRITICAL)


# The resume file.


def identify_source(scope: Scope) -> dict[str, str]:
    """Return the commit and a hash of everything that determines the outcomes."""
    digest = hashlib.sha256()
    for source_path in scope.sources:
        path = ROOT / source_path
        files = [path] if path.is_file() else sorted(path.rglob("*.py"))
        for file in files:
            if not file.name.startswith("test_"):
                digest.update(str(file.relative_to(ROOT)).encode() + b"\0" + file.read_bytes())
    output = subprocess.run(
        ["git", "-C", str(ROOT), "rev-parse", "HEAD"],  # noqa: S607 - git of the path is meant
        capture_output=True,
        text=True,
        check=False,
    )
    return {
        "scope": scope.name,
        "commit": output.stdout.strip() or "unknown",
        "source": digest.hexdigest()[:16],
    }


def _read_resume_file(options: RunOptions) -> Iterator[tuple[int, tuple[Outcome, float]]]:
    path = options.resume
    if path is None or not path.exists():
        return
    lines = path.read_text().splitlines()
    scope = SCOPES[options.scope]
    current = identify_source(scope)
    header = _parse_row(lines[0]) if lines else None
    if header is not None and header.get("source") != current["source"]:
        raise SourceMismatch(
            f"{path} holds outcomes of scope {header.get('scope', '?')} and commit "
            f"{header.get('commit', '?')}, whose source differs from the one here "
            f"({current['scope']}, {current['commit']}): "
            "check that commit out, or begin another file"
        )
    for line in lines[1:]:
        row = _parse_row(line)  # if the last line is truncated, its seed runs again
        if row is not None and tuple(row.pop("without", ())) == options.without:
            cpu_s = float(row.pop("cpu_s"))
            outcome = scope.outcome_type(**row)
            yield outcome.seed, (outcome, cpu_s)


def _outcome_fields(outcome: Outcome) -> dict[str, Any]:
    return asdict(outcome)  # type: ignore[call-overload, no-any-return] # each is a dataclass


def _parse_row(line: str) -> dict[str, Any] | None:
    try:
        row = json.loads(line)
    except ValueError:
        return None
    return row if isinstance(row, dict) else None


@contextlib.contextmanager
def _open_resume_file(options: RunOptions) -> Iterator[TextIO | None]:
    path = options.resume
    if path is None:
        yield None
        return
    with path.open("a+") as file:
        file.seek(0)
        text = file.read()
        if not text:
            file.write(json.dumps(identify_source(SCOPES[options.scope])) + "\n")
        elif not text.endswith("\n"):
            file.write("\n")
        yield file
