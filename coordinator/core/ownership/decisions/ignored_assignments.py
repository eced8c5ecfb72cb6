"""Gives new epochs to assignments that do not start after a restart of all nodes."""

from coordinator.core.commands import Command, RaiseEpochFloor
from coordinator.core.ownership.decisions.claim_window import reissue_commands
from coordinator.core.ownership.trackers.cluster_restart import RestartGuard
from coordinator.core.state.claims import clock_epoch, epoch_ceiling, recovery_base


def plan_ignored_assignments(guard: RestartGuard, at_ms: int) -> list[Command]:
    """Give the assignments that did not start epochs above any that lost entries issued.

    If nothing was lost, this stops and delays no shard. The commands must be committed in order.
    """
    if not guard.ignored:
        return []
    base = recovery_base(clock_epoch(at_ms), guard.first_epoch)
    reason = "an assignment did not start after a restart of all nodes"
    commands: list[Command] = [
        RaiseEpochFloor(above=min(base, epoch_ceiling(at_ms)), at_ms=at_ms, reason=reason)
    ]
    for namespace, epochs in guard.ignored.items():
        commands += reissue_commands(namespace, epochs, guard.first_epoch - 1, at_ms)
    return commands
