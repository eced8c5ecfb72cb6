"""Turns the results of a check into text or JSON."""

import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from coordinator.conformance.results import Outcome, Result
from coordinator.conformance.scenario import NOT_COVERED, Rule

_WORDS: Final = {
    Outcome.PASSED: "passed",
    Outcome.FAILED: "FAILED",
    Outcome.NOT_CHECKED: "NOT CHECKED",
}
_WIDTH: Final = 100


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a whole check. `--json` prints these fields."""

    result: Outcome
    error: str
    """Why the check could not go on, if it could not."""
    error_output: Sequence[str]
    scenarios: Sequence[Result]
    not_run: Sequence[str]
    not_covered: Sequence[str] = NOT_COVERED


def progress(result: Result, done: int, total: int) -> str:
    """Return the line for a scenario that has just ended."""
    return f"[{done:{len(str(total))}}/{total}] {_WORDS[result.result]:<11} {result.name}"


def error_text(report: Report) -> str:
    """Return the error that ended the check, with the command's output."""
    return "\n".join(
        [
            f"shard-coordinator conformance: {report.error}",
            *_output(report.error_output, "its start"),
        ]
    )


def text(report: Report) -> str:
    """Return the details of what did not pass, what was not tried, and the totals."""
    lines = []
    for result in report.scenarios:
        if result.result is not Outcome.PASSED:
            lines += [
                "",
                f"{_WORDS[result.result]} {result.name}",
                textwrap.fill(result.rule, _WIDTH, initial_indent="  ", subsequent_indent="  "),
                _paragraph("The proxy:", result.proxy),
                _paragraph("The executor:", result.executor),
                *_output(result.output, "the fault"),
            ]
    broken = {result.rule for result in report.scenarios if result.result is Outcome.FAILED}
    if Rule.STOP_BY_DEADLINE in broken and len(broken) > 1:
        lines += ["", "Correct rule 4 first: a late stop also fails the scenarios of other rules."]
    lines += ["", "No scenario covers these parts of docs/protocol.md. Check them yourself:"]
    lines += [f"  {subject}" for subject in report.not_covered]
    lines += ["", "A pass is evidence, not proof: a mistake may show only with other timing."]
    counts = Counter(result.result for result in report.scenarios)
    totals = [f"{counts[outcome]} {word.lower()}" for outcome, word in _WORDS.items()]
    if report.not_run:
        totals.append(f"{len(report.not_run)} not run")
    return "\n".join([*lines, f"Scenarios: {', '.join(totals)}."])


def _paragraph(label: str, words: str) -> str:
    first = f"  {label:<14}"
    return textwrap.fill(words, _WIDTH, initial_indent=first, subsequent_indent=" " * len(first))


def _output(lines: Sequence[str], origin: str) -> Iterator[str]:
    if lines:
        yield f"  The end of its output, with the time since {origin}:"
        yield from (f"    {line}" for line in lines)
