"""Splits long computations into slices, so that they do not block the event loop.

Work is counted in shards examined (about 0.1 microseconds each) instead of time. Slices therefore
end at the same point in every run.
"""

from collections.abc import Generator
from typing import Final

from coordinator.core.planner.working_state import WorkingState

EXECUTOR_WORK: Final = 5
"""Work to set up or summarise one executor."""

type Incremental[Result] = Generator[int, None, Result]
"""A generator that yields the work done since its last yield, and returns the result."""


def run_to_completion[Result](steps: Generator[object, None, Result]) -> Result:
    """Run the computation without pausing and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as done:
            result: Result = done.value
            return result


def metered[Result](
    state: WorkingState, search: Generator[None, None, Result]
) -> Incremental[Result]:
    """Wrap a search so that each yield reports the increase of `state.work`."""
    reported = state.work
    while True:
        try:
            next(search)
        except StopIteration as done:
            result: Result = done.value
            return result
        yield state.work - reported
        reported = state.work
