"""The commands of the replicated log, and their outcomes.

A command carries all its inputs, including timestamps and new ids, so every node gets the same
result. It names the incarnation, epoch or policy version that it assumes, and has no effect if that
is stale. Field names are stored and must not change.
"""

from dataclasses import dataclass

from coordinator.core.commands.admin import (
    EndCordon,
    EndDrain,
    ExpireActions,
    FinishDrains,
    MarkBackoffs,
    MarkFailures,
    PauseBalancer,
    RenewCallKey,
    ResumeBalancer,
    SetPolicy,
    SettleLease,
    StartCordon,
    StartDrain,
    UndoAction,
)
from coordinator.core.commands.claims import AdoptClaims, CloseWindow
from coordinator.core.commands.cluster import (
    Bootstrap,
    ChangeMembers,
    CreateNamespace,
    DeleteNamespace,
    ForceNewCluster,
    MoveMember,
    PrepareShards,
    RecoverCluster,
)
from coordinator.core.commands.epochs import RaiseEpochFloor, ReissueEpochs
from coordinator.core.commands.executors import (
    CloseIncarnation,
    ContinueRemoval,
    EndReservation,
    EvictExecutor,
    InheritShards,
    JoinExecutor,
    MarkSilent,
    MarkUnsaved,
    SettleReserved,
    UpdateExecutor,
)
from coordinator.core.commands.handoffs import (
    AbortHandoffs,
    Acknowledge,
    AssignShards,
    ConfirmedEnd,
    FailedStop,
    FinishOverdue,
    ForgetCleanStops,
    MarkOverdue,
    MoveShard,
    RecordFailedStops,
    StartHandoffs,
)
from coordinator.core.commands.jobs import RecordJobs
from coordinator.core.commands.loads import RecordLoads
from coordinator.core.commands.mass_failure import (
    EndMassFailure,
    ProceedMassFailure,
    RaiseMassFailure,
)
from coordinator.core.commands.memory import RecordMemory
from coordinator.core.commands.outcomes import (
    Applied,
    Outcome,
    Reason,
    Refused,
)
from coordinator.core.commands.shards import (
    DeclareShards,
    EndShards,
    ForgetStrikes,
    NoteStrays,
    ParkPoison,
    ParkShard,
    PinShard,
    RetireShard,
    Stray,
    UnparkShard,
    UnpinShard,
)
from coordinator.core.commands.transfer import (
    BeginRestore,
    EndRestore,
    ImportedShard,
    ImportShards,
    RestoreRecords,
)

__all__ = [
    "AbortHandoffs",
    "Acknowledge",
    "AdoptClaims",
    "Applied",
    "AssignShards",
    "BeginRestore",
    "Bootstrap",
    "ChangeMembers",
    "CloseIncarnation",
    "CloseWindow",
    "ClusterCommand",
    "Command",
    "ConfirmedEnd",
    "ContinueRemoval",
    "CreateNamespace",
    "DeclareShards",
    "DeleteNamespace",
    "EndCordon",
    "EndDrain",
    "EndMassFailure",
    "EndReservation",
    "EndRestore",
    "EndShards",
    "Entry",
    "EvictExecutor",
    "ExpireActions",
    "FailedStop",
    "FinishDrains",
    "FinishOverdue",
    "ForceNewCluster",
    "ForgetCleanStops",
    "ForgetStrikes",
    "ImportShards",
    "ImportedShard",
    "InheritShards",
    "JoinExecutor",
    "MarkBackoffs",
    "MarkFailures",
    "MarkOverdue",
    "MarkSilent",
    "MarkUnsaved",
    "MoveMember",
    "MoveShard",
    "NamespaceCommand",
    "NoteStrays",
    "Once",
    "Outcome",
    "ParkPoison",
    "ParkShard",
    "PauseBalancer",
    "PinShard",
    "PrepareShards",
    "ProceedMassFailure",
    "RaiseEpochFloor",
    "RaiseMassFailure",
    "Reason",
    "RecordFailedStops",
    "RecordJobs",
    "RecordLoads",
    "RecordMemory",
    "RecoverCluster",
    "Refused",
    "ReissueEpochs",
    "RenewCallKey",
    "RestoreRecords",
    "ResumeBalancer",
    "RetireShard",
    "SetPolicy",
    "SettleLease",
    "SettleReserved",
    "StartCordon",
    "StartDrain",
    "StartHandoffs",
    "Stray",
    "UndoAction",
    "UnparkShard",
    "UnpinShard",
    "UpdateExecutor",
]

NamespaceCommand = (
    JoinExecutor
    | UpdateExecutor
    | InheritShards
    | EvictExecutor
    | CloseIncarnation
    | ContinueRemoval
    | EndReservation
    | SettleReserved
    | AdoptClaims
    | CloseWindow
    | ReissueEpochs
    | MarkSilent
    | MarkUnsaved
    | AssignShards
    | StartHandoffs
    | AbortHandoffs
    | MarkOverdue
    | FinishOverdue
    | RecordFailedStops
    | Acknowledge
    | ForgetCleanStops
    | MoveShard
    | DeclareShards
    | RetireShard
    | EndShards
    | ParkShard
    | ParkPoison
    | ForgetStrikes
    | NoteStrays
    | UnparkShard
    | PinShard
    | UnpinShard
    | RecordJobs
    | RecordLoads
    | RecordMemory
    | RaiseMassFailure
    | ProceedMassFailure
    | EndMassFailure
    | SetPolicy
    | SettleLease
    | RenewCallKey
    | StartDrain
    | EndDrain
    | StartCordon
    | EndCordon
    | PauseBalancer
    | ResumeBalancer
    | FinishDrains
    | MarkBackoffs
    | MarkFailures
    | ExpireActions
    | UndoAction
    | ImportShards
    | RestoreRecords
    | EndRestore
)
ClusterCommand = (
    Bootstrap
    | ForceNewCluster
    | CreateNamespace
    | DeleteNamespace
    | PrepareShards
    | BeginRestore
    | MoveMember
    | ChangeMembers
    | RecoverCluster
    | RaiseEpochFloor
)
Command = ClusterCommand | NamespaceCommand


@dataclass(frozen=True, slots=True, kw_only=True)
class Once:
    """A command with an idempotency key. Repeats return the stored outcome."""

    key: str
    digest: str
    """A hash of the request. Reusing the key with another digest is refused."""
    command: Command


Entry = Command | Once
