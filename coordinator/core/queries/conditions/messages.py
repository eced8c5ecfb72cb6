"""Detects messages of `send` that have not taken effect. Only executors can see their table."""

from collections.abc import Iterator

from coordinator.core.model.reports import MessagesReport, StuckReport
from coordinator.core.queries.conditions.model import Finding, Observation
from coordinator.core.tracking.soft_state import SoftState


def stuck_messages(soft: SoftState) -> MessagesReport:
    """Return the highest counts, because the executors of a namespace count the same rows."""
    reports = soft.reports.messages.values()
    return MessagesReport(
        overdue=max((one.overdue for one in reports), default=StuckReport()),
        dead=max((one.dead for one in reports), default=StuckReport()),
    )


def overdue_messages(seen: Observation) -> Iterator[Finding]:
    """Messages and timers that have been due for over a minute."""
    return _findings(stuck_messages(seen.soft).overdue, "overdue")


def dead_messages(seen: Observation) -> Iterator[Finding]:
    """Messages and timers that have failed for good."""
    return _findings(stuck_messages(seen.soft).dead, "dead")


def _findings(stuck: StuckReport, state: str) -> Iterator[Finding]:
    if stuck.count:
        example = f", such as {stuck.oldest.rstrip('.')}" if stuck.oldest else ""
        yield Finding(f"{stuck.count} message(s) are {state}{example}.")
