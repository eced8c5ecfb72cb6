"""The ways in which a scenario or the whole check can end."""

import enum
from collections.abc import Sequence

from msgspec import Struct


class Outcome(enum.StrEnum):
    """The result of a scenario, or of all of them."""

    PASSED = "passed"
    FAILED = "failed"
    NOT_CHECKED = "not_checked"


class Result(Struct, frozen=True, kw_only=True):
    """One scenario's result. `--json` prints these fields."""

    name: str
    rule: str
    result: Outcome
    proxy: str
    """What the proxy did."""
    executor: str = ""
    """What the executor did wrong, or why it could not be checked."""
    output: Sequence[str] = ()


class BrokenRuleError(Exception):
    """The executor broke the scenario's rule. The message says how."""


class NotCheckedError(Exception):
    """The scenario did not reach the situation that it checks. The message says why."""


class UnusableCommandError(Exception):
    """No scenario can run with this command. The message says what to change."""

    def __init__(self, message: str, output: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.output = output


def overall(results: Sequence[Result], *, is_complete: bool) -> Outcome:
    """Return the outcome of a check. It has passed only if every scenario has run and passed."""
    outcomes = {result.result for result in results}
    if Outcome.FAILED in outcomes:
        return Outcome.FAILED
    return Outcome.PASSED if is_complete and outcomes == {Outcome.PASSED} else Outcome.NOT_CHECKED
