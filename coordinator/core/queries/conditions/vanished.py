"""Names the executors whose load has vanished."""

from collections.abc import Iterator
from typing import Final

from coordinator.core.messages import describe_vanished_load
from coordinator.core.queries.conditions.model import Finding, Observation
from coordinator.core.queries.traffic import list_names

NOTICE_S: Final = 90.0
"""A shorter loss needs nobody's attention. A few periodic jobs often pause together."""


def vanished_loads(seen: Observation) -> Iterator[Finding]:
    """Executors on which most shards have lost their load, as when their work fails at once."""
    loads, vanished = seen.soft.loads, seen.soft.vanished
    described = {
        name: describe_vanished_load(name, state.former_total, recent.total)
        for name, state in vanished.executors.items()
        if seen.now - state.since > NOTICE_S and (recent := loads.recent(name))
    }
    if described:
        yield Finding(
            f"Most shards have lost their load on {list_names(described.values())}, but not on the"
            " other executors. Balancing moves shards there only as a last resort.",
            names={"NAME": min(described)},
        )
