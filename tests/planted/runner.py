"""Plants one bug at a time in a copy of the tree, and runs the check that should catch it.

`python -m tests.planted` uses this to show that the tests notice deliberate safety bugs. A bug
*survives* if its check still passes.
"""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.planted.plugin import REPORT

ROOT = Path(__file__).parents[2]
COPIED = ("client", "configs", "coordinator", "docs", "tests")
TIMEOUT_S = 900


class InconclusiveError(Exception):
    """A run shows neither that a bug is caught nor that it survives."""


@dataclass(frozen=True)
class Bug:
    """An entry of bugs.toml: replacing `old` by `new` in `file` must make the test `check` fail."""

    file: str
    old: str
    new: str
    check: str

    def planted_in(self, source: str) -> str:
        """Return the source with the bug."""
        if (count := source.count(self.old)) != 1:
            raise InconclusiveError(
                f"{self.old!r} occurs {count} times in {self.file}; edit bugs.toml"
            )
        return source.replace(self.old, self.new)


BUGS = {
    name: Bug(**fields)
    for name, fields in tomllib.loads(Path(__file__).with_name("bugs.toml").read_text()).items()
}


def copy_tree(tree: Path) -> None:
    """Copy what the tests need into an empty folder."""
    for name in COPIED:
        shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "CHANGELOG.md"):  # the tests of fencing run its migration
        shutil.copy(ROOT / name, tree)


def require_checks_pass(tree: Path, bugs: Iterable[Bug]) -> None:
    """Raise InconclusiveError unless the checks of these bugs pass in the unchanged tree."""
    checks = sorted({bug.check for bug in bugs})
    report = _run_checks(tree, checks)
    if report["failed"]:
        raise InconclusiveError(f"{report['failed'][0]} fails without a bug")
    for check in checks:
        if not any(test.startswith(check) for test in report["passed"]):
            raise InconclusiveError(f"{check} did not run; is it marked `slow`?")


def plant_and_find_failing_test(tree: Path, bug: Bug) -> str | None:
    """Return the test whose assertion fails with the bug, or None if the bug survives."""
    path = tree / bug.file
    source = path.read_text()
    _write_source(path, bug.planted_in(source))
    try:
        report = _run_checks(tree, [bug.check])
    finally:
        _write_source(path, source)
    # A check can also run the file in a child process. It has passed there without the bug.
    if not report["failed"] and path.resolve() not in report["imported"]:
        raise InconclusiveError(f"{bug.check} does not import {bug.file}")
    return next(iter(report["failed"]), None)


def _write_source(path: Path, source: str) -> None:
    path.write_text(source)
    # Python would reuse the bytecode after an edit that keeps the size, within the same second.
    for cached in path.parent.glob(f"__pycache__/{path.stem}.*"):
        cached.unlink()


def _run_checks(tree: Path, checks: list[str]) -> dict:
    """Run tests until one fails. Raise InconclusiveError for any failure except an assertion's.

    Return the report of `plugin.py`: the tests that "passed" and "failed", and the files that were
    "imported".
    """
    (tree / REPORT).unlink(missing_ok=True)
    options = ["-xq", "--tb=short", "-m", "not slow", "-p", "tests.planted.plugin"]
    path = f"{tree}{os.pathsep}{tree / 'client'}"
    try:
        run = subprocess.run(
            [sys.executable, "-m", "pytest", *options, *checks],
            cwd=tree,
            env=os.environ | {"PYTHONPATH": path, "PYTEST_TIMEOUT": str(TIMEOUT_S // 3)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise InconclusiveError(f"pytest did not end within {TIMEOUT_S} s") from error
    has_ended = run.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED)
    if not has_ended or not (tree / REPORT).exists():
        raise InconclusiveError(
            f"pytest aborted with status {run.returncode}\n{run.stdout[-2000:]}"
        )
    report = json.loads((tree / REPORT).read_text())
    status_matches_report = bool(run.returncode) == bool(report["failed"])
    if report["errors"] or not status_matches_report:
        raise InconclusiveError(f"not a failed assertion: {report['errors']}\n{run.stdout[-2000:]}")
    report["imported"] = [Path(file).resolve() for file in report["imported"]]
    for file in report["imported"]:
        if not file.is_relative_to(tree.resolve()):
            raise InconclusiveError(f"{file} was imported from outside the copy")
    return report
