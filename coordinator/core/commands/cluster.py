"""Cluster-wide commands: identity, namespaces and member addresses."""

from dataclasses import dataclass

from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind


@dataclass(frozen=True, slots=True, kw_only=True)
class Bootstrap:
    """Set the id and epoch counter of a new cluster."""

    cluster_id: str
    epoch_base: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ForceNewCluster:
    """Continue under a new cluster id after the other members are permanently lost.

    Refused unless the state belongs to `former_id`. Repeating it has no effect.
    """

    cluster_id: str
    former_id: str
    epoch_base: int
    """The minimum for new epochs. The lost members may have issued epochs unknown to this node."""
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoverCluster:
    """Like `ForceNewCluster`, but while the members are running and stay connected."""

    cluster_id: str
    """The new id is the current one up to its first dot, then a dot and this text."""
    epoch_base: int
    at_ms: int
    outdated_id: str = ""
    """Set if the cluster has been serving from old journals under this id. The command then applies
    only once, and its claim windows have `needs_seal`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CreateNamespace:
    """Create a namespace. No effect if it exists with the same kind and shard count."""

    namespace: str
    kind: NamespaceKind
    shard_count: int
    policy: Policy
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PrepareShards:
    """Let each node build the next slice of `PreparedShards`. No replicated state changes."""

    count: int
    """The shards that should be ready afterwards."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteNamespace:
    """Delete a namespace. If it has executors, this requires `force`."""

    namespace: str
    force: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeMembers:
    """Accompanies the addition or removal of `node`, and forgets its `MoveMember`.

    Consensus stores the member list. This command gives the change an idempotency key and a format.
    """

    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveMember:
    """Change a member's address. The process at the old address is no longer a member."""

    node: str
    raft: str
    api: str
