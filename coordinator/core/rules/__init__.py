"""The rules that apply commands to a namespace, one function per command.

A rule writes only to its `Transaction`, so the same function serves the log and dry runs. Text
that a rule puts in an event is replicated state and must not be reworded; see also `Refused`.
"""

from collections.abc import Callable
from typing import Any, Final

from coordinator.core import commands as c
from coordinator.core.rules import (
    admin,
    call_keys,
    claims,
    clean_stops,
    drain_results,
    epochs,
    executors,
    expiry,
    failed_stops,
    handoffs,
    jobs,
    loads,
    mass_failure,
    memory_and_pins,
    parks,
    poison,
    reservations,
    retirement,
    shards,
    transfer,
    undo,
)
from coordinator.core.state.transaction import Transaction

RULES: Final[dict[type[c.NamespaceCommand], Callable[[Transaction, Any], c.Outcome]]] = {
    c.SetPolicy: admin.set_policy,
    c.SettleLease: admin.settle_lease,
    c.StartDrain: admin.start_drain,
    c.EndDrain: admin.end_drain,
    c.StartCordon: admin.start_cordon,
    c.EndCordon: admin.end_cordon,
    c.PauseBalancer: admin.pause,
    c.ResumeBalancer: admin.resume,
    c.RenewCallKey: call_keys.renew,
    c.AdoptClaims: claims.adopt,
    c.CloseWindow: claims.close_window,
    c.ForgetCleanStops: clean_stops.forget,
    c.ReissueEpochs: epochs.reissue,
    c.MarkSilent: executors.mark_silent,
    c.MarkUnsaved: failed_stops.mark_unsaved,
    c.JoinExecutor: executors.join,
    c.UpdateExecutor: executors.update,
    c.InheritShards: executors.inherit,
    c.EvictExecutor: executors.evict,
    c.CloseIncarnation: executors.close,
    c.ContinueRemoval: executors.continue_removal,
    c.MarkBackoffs: drain_results.mark_backoffs,
    c.MarkFailures: drain_results.mark_failures,
    c.FinishDrains: expiry.finish_drains,
    c.ExpireActions: expiry.expire_actions,
    c.RecordFailedStops: failed_stops.record,
    c.AssignShards: handoffs.assign,
    c.StartHandoffs: handoffs.start,
    c.AbortHandoffs: handoffs.abort,
    c.MarkOverdue: handoffs.mark_overdue,
    c.FinishOverdue: handoffs.finish_overdue,
    c.Acknowledge: handoffs.acknowledge,
    c.MoveShard: handoffs.move,
    c.RecordJobs: jobs.record,
    c.RecordMemory: memory_and_pins.record_memory,
    c.RecordLoads: loads.record,
    c.RaiseMassFailure: mass_failure.raise_alarm,
    c.ProceedMassFailure: mass_failure.proceed,
    c.EndMassFailure: mass_failure.end_alarm,
    c.ParkPoison: poison.park,
    c.ForgetStrikes: poison.forget_strikes,
    c.SettleReserved: reservations.settle,
    c.EndReservation: reservations.end,
    c.EndShards: retirement.end_shards,
    c.DeclareShards: shards.declare,
    c.RetireShard: shards.retire,
    c.ParkShard: parks.park,
    c.UnparkShard: parks.unpark,
    c.NoteStrays: shards.note_strays,
    c.PinShard: shards.pin,
    c.UnpinShard: shards.unpin,
    c.ImportShards: transfer.import_shards,
    c.RestoreRecords: transfer.restore_records,
    c.EndRestore: transfer.end_restore,
    c.UndoAction: undo.undo,
}


def decide(txn: Transaction, command: c.NamespaceCommand) -> c.Outcome:
    """Run the command's rule. Commit `txn` only if the outcome is `Applied`."""
    outcome = RULES[type(command)](txn, command)
    if txn.base.drain_targets:
        drain_results.record_effects(txn)
    return outcome
