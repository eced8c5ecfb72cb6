"""Raft replication of opaque entries, built on PySyncObj. See docs/design/consensus.md."""

from coordinator.consensus.base.interface import (
    ENTRY_BYTES_MAX,
    ApplyFailed,
    ChangeRefused,
    ConsensusConfig,
    ConsensusError,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PeerCertificates,
    PeerStatus,
    ProbeTimeout,
    StateMachine,
    Status,
    TooLarge,
    TransferFailed,
    UnknownEntry,
)
from coordinator.consensus.base.membership import Membership
from coordinator.consensus.forced_recovery import force_new_cluster
from coordinator.consensus.node import ConsensusNode
from coordinator.consensus.patches.peers_setting import check_peers, name_warnings
from coordinator.consensus.raft.confirmations import Confirmation
from coordinator.consensus.transport.streams import Multiplexer, Stream

__all__ = [
    "ENTRY_BYTES_MAX",
    "ApplyFailed",
    "ChangeRefused",
    "Confirmation",
    "ConsensusConfig",
    "ConsensusError",
    "ConsensusNode",
    "Membership",
    "Multiplexer",
    "NotLeader",
    "OutcomeUnknown",
    "Overloaded",
    "PeerCertificates",
    "PeerStatus",
    "ProbeTimeout",
    "StateMachine",
    "Status",
    "Stream",
    "TooLarge",
    "TransferFailed",
    "UnknownEntry",
    "check_peers",
    "force_new_cluster",
    "name_warnings",
]
