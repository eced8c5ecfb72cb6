"""Turns a worker's reports about its store into evidence for the verdict on what is broken."""

from math import inf
from typing import Final

from coordinator.core.health.verdict import Evidence
from coordinator.core.model.reports import TrafficReport

STORE_GRACE_S: Final = 15.0
"""How long a worker's store must fail while another's works. Workers notice the start and the end
of a database outage some seconds apart."""


def store_works_since(traffic: TrafficReport, at: float, previous: float) -> float:
    """Return since when every report has shown a working store. Infinite if this one does not."""
    if traffic.store_worked_s is None or traffic.store_failing_s is not None:
        return inf
    return min(previous, at)


def store_evidence(traffic: TrafficReport, at: float, works_since: float) -> Evidence:
    """Interpret the report that arrived at `at`. `works_since` is from `store_works_since`."""
    worked_s = traffic.store_worked_s
    if traffic.store_failing_s is not None:
        return Evidence(
            failing=1,
            failing_since=at - traffic.store_failing_s,
            failed_at=at,
            grace_s=STORE_GRACE_S,
            has_worked=worked_s is not None,
        )
    if worked_s is None:
        return Evidence()
    # An idle worker may not have noticed an outage, so only its successful calls count.
    return Evidence(working=1, works_since=works_since, worked_at=at - worked_s)
