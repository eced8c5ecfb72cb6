"""A `bench.scale.node` with small ring buffers that fill before the soak measurement starts.

`python -m bench.soak.node SAMPLES ENTRIES NODE_OPTIONS...`. Normally a node keeps tens of thousands
each of events, owner changes and idempotency keys, about 15 MB in total. Under this churn they take
hours to fill, adding an expected 3 to 8 MB per hour. Here they hold a few hundred entries, so any
remaining growth is unbounded. All nodes must use the same sizes, or their states would diverge.
"""

import sys
from functools import partial
from typing import Final

from bench.scale.node import main
from coordinator.core import state_machine
from coordinator.core.model import balance_series, events, ownership_history
from coordinator.core.state import namespace

RING: Final = 256
"""Entries per buffer, filled by the initial writes and the first minutes of churn."""


def shrink() -> None:
    """Shrink every replicated ring buffer. Call this before creating any state."""
    events.EVENTS_MAX = RING  # type: ignore[misc]
    ownership_history.HISTORY_MAX = RING  # type: ignore[misc]
    namespace.CLOSED_MAX = RING  # type: ignore[misc]
    state_machine.ONCE_MAX = RING  # type: ignore[misc]
    balance_series.PAST_MAX = 4  # type: ignore[misc]
    namespace.ChangeRing = partial(namespace.ChangeRing, names_max=RING)  # type: ignore[assignment, attr-defined]


if __name__ == "__main__":
    shrink()
    main(sys.argv)
