"""Turns a worker's reports about its store or its health check into evidence for the verdict.

Both are reported by two ages: since the last success, and since the failures began.
"""

from math import inf
from typing import Final

from coordinator.core.failures.health.verdict import Evidence

GRACE_S: Final = 15.0
"""How long a worker's store or check must fail while another's works. Workers notice the start and
the end of a database outage some seconds apart."""


def working_since(
    worked_s: float | None, failing_s: float | None, at: float, previous: float
) -> float:
    """Return since when every report has shown a success. Infinite if this one does not."""
    if worked_s is None or failing_s is not None:
        return inf
    return min(previous, at)


def to_evidence(
    worked_s: float | None, failing_s: float | None, at: float, works_since: float
) -> Evidence:
    """Interpret the report that arrived at `at`. `works_since` is from `working_since`."""
    if failing_s is not None:
        return Evidence(
            failing=1,
            failing_since=at - failing_s,
            failed_at=at,
            grace_s=GRACE_S,
            has_worked=worked_s is not None,
        )
    if worked_s is None:
        return Evidence()
    # An idle worker may not have noticed an outage, so only its successful calls count.
    return Evidence(working=1, works_since=works_since, worked_at=at - worked_s)
