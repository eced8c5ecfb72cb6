"""Minimizes a failing seed's fault script by removing lines while the run still fails.

`python -m tests.sim` uses this to turn a failure of the simulation into a script that is short
enough to debug.

Each line is one fault, identified by its number. Any violation counts as a failure, so the
minimized script is reported with its own message, which may differ from the original one.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from tests.sim.faults import Event
from tests.sim.scopes import CONSENSUS, Scope

TRIES_MAX: Final = 120
"""The most runs of the simulation that one minimization may try."""


@dataclass(frozen=True, slots=True)
class MinimalScript:
    """The shortest failing script found."""

    violation: str
    events: tuple[Event, ...]
    original_length: int
    """The original number of lines."""

    @property
    def numbers(self) -> tuple[int, ...]:
        """The remaining line numbers, for `--only`."""
        return tuple(event.number for event in self.events)


def shorten(
    numbers: Sequence[int],
    fails: Callable[[Sequence[int]], bool],
    may_continue: Callable[[], bool] = lambda: True,
) -> list[int]:
    """Return a subset of the line numbers for which `fails` is still true.

    This is delta debugging: it drops halves, then quarters, down to single lines.
    """
    remaining = list(numbers)
    size = max(1, len(remaining) // 2)
    while remaining:
        start, has_shrunk = 0, False
        while start < len(remaining):
            if not may_continue():
                return remaining
            rest = remaining[:start] + remaining[start + size :]
            if fails(rest):
                remaining, has_shrunk = rest, True
            else:
                start += size
        if size == 1 and not has_shrunk:
            break
        size = max(1, size // 2)
    return remaining


def shrink(
    seed: int,
    without: Sequence[str] = (),
    *,
    seconds: float = 60.0,
    only: Sequence[int] | None = None,
    scope: Scope = CONSENSUS,
) -> MinimalScript:
    """Minimize a failing seed's script. Raises ValueError if the seed passes.

    `scope` is the kind of simulation, and `without` names the safeguards that it disables. `only`
    selects the lines to begin with, and `seconds` limits the search.
    """
    script = scope.script(seed, without, only)
    full_run = scope.run_seed(seed, without, only)
    if full_run.violation is None:
        raise ValueError(f"seed {seed} does not fail")
    deadline_s = time.monotonic() + seconds
    violations = {tuple(event.number for event in script): full_run.violation}
    tries = 0

    def fails(numbers: Sequence[int]) -> bool:
        nonlocal tries
        tries += 1
        violation = scope.run_seed(seed, without, numbers).violation
        if violation is not None:
            violations[tuple(numbers)] = violation
        return violation is not None

    remaining = shorten(
        [event.number for event in script],
        fails,
        lambda: tries < TRIES_MAX and time.monotonic() < deadline_s,
    )
    events = tuple(event for event in script if event.number in remaining)
    return MinimalScript(violations[tuple(remaining)], events, len(script))
