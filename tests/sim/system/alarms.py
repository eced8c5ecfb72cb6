"""Checks that the leader raises no false alarm about a shard running outside its owner.

The leader records such an alarm when an executor reports a shard that it does not own. In the
simulation, that is justified only if the shard's stop outlasted its lease. `convergence.py` makes
this check once the faults of a run have ended.
"""

from collections.abc import Container, Iterable

from coordinator.core.model.events import EventKind
from coordinator.core.state.namespace import NamespaceState

ALARMS = (EventKind.SHARD_DOUBLE_OWNED, EventKind.SHARD_HELD_ASTRAY)
"""An executor reports a shard that it does not own. If the owner reports it too, it is "double
owned"."""
STOP_DELAYING_FAULTS = ("hang_callbacks", "slow_callbacks", "block_event_loop")
"""Faults that delay a stop, so that an executor runs a shard after its lease has expired."""


def find_false_alarm(
    namespace: NamespaceState, faults: Iterable[str], late_stops: Container[str]
) -> str | None:
    """Return an alarm that neither a fault nor a slow stop explains, if any.

    `faults` names each kind of fault that the run injected. `late_stops` are the shards that were
    started while their previous owner was still stopping them.
    """
    if any(fault in STOP_DELAYING_FAULTS for fault in faults):
        return None
    alarms = (
        event
        for event in namespace.events
        if event.kind in ALARMS and event.shard not in late_stops
    )
    return next((f"false alarm: {alarm}" for alarm in alarms), None)
