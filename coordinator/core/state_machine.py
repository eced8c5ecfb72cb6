"""The replicated state of the cluster, which changes only through `ClusterState.apply`.

Every node applies every entry, so `apply` must be deterministic and never raise. It reads no clock,
does not rely on the order of a set or an index, and returns `Refused` for an invalid command.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from coordinator.core.commands import (
    Applied,
    BeginRestore,
    Bootstrap,
    ChangeMembers,
    Command,
    CreateNamespace,
    DeleteNamespace,
    Entry,
    ForceNewCluster,
    MoveMember,
    NamespaceCommand,
    Once,
    Outcome,
    PrepareShards,
    RaiseEpochFloor,
    Reason,
    RecoverCluster,
    Refused,
)
from coordinator.core.model.formats import ACTION_DETAILS_FORMAT, KEPT_WAKES_FORMAT
from coordinator.core.model.policy import SHARDS_MAX
from coordinator.core.model.types import (
    EPOCH_MAX,
    ClaimWindow,
    Namespace,
    NamespaceKind,
    kind_error,
)
from coordinator.core.rules import decide
from coordinator.core.rules.claims import open_window
from coordinator.core.rules.epochs import check_floor, record_floor
from coordinator.core.rules.transfer import begin_restore, creation_for
from coordinator.core.state.changed_namespaces import ChangedNamespaces
from coordinator.core.state.claims import recovery_base
from coordinator.core.state.namespace import NamespaceImage, NamespaceState
from coordinator.core.state.prepared import PreparedShards
from coordinator.core.state.transaction import Transaction

ONCE_MAX: Final = 10_000
"""Idempotency keys to remember. Retries normally arrive within minutes.

All namespaces share them. Storing them per namespace would need a new format, because an older
leader would not find such a key, and would apply its retry again."""

NAMESPACES_MAX: Final = 1_000
"""Namespaces per cluster. This bounds the leader's work, since each namespace needs its own
balancing passes."""


RECOVERY_GAP: Final = 1 << 20
"""Revisions that a recovery skips, because the lost entries may have used them."""

MEMBERS_MAX: Final = 32
"""Limit on members with a changed address. A cluster normally has three to seven members."""

ADDRESS_CHARS_MAX: Final = 261
"""Length limit of a member's address: a host name of 253 characters with brackets and a port."""
URL_CHARS_MAX: Final = 512


@dataclass(frozen=True, slots=True)
class MovedMember:
    """A member's address after a `MoveMember` command."""

    node: str
    raft: str
    api: str
    revision: int
    """The revision of the move. The highest one is current."""


@dataclass(frozen=True, slots=True)
class ClusterImage:
    """The contents of a snapshot."""

    cluster_id: str
    next_epoch: int
    next_revision: int
    once: tuple[tuple[str, str, Outcome], ...]
    namespaces: tuple[NamespaceImage, ...]
    moved: tuple[MovedMember, ...] = ()
    former: tuple[tuple[str, float], ...] = ()
    former_id: str = ""
    format: int = 1


class ClusterState:
    """Namespaces, the epoch counter, the revision counter and remembered idempotency keys."""

    __slots__ = (
        "_once",
        "changed",
        "cluster_id",
        "format",
        "former",
        "former_id",
        "moved",
        "namespaces",
        "next_epoch",
        "next_revision",
        "prepared",
    )

    def __init__(self) -> None:
        self.cluster_id: str | None = None
        self.former_id = ""
        """The cluster id before the last `ForceNewCluster`."""
        self.namespaces: dict[str, NamespaceState] = {}
        self.changed = ChangedNamespaces()
        self.moved: dict[str, MovedMember] = {}
        self.former: dict[str, float] = {}
        """The longest lease, in seconds, of each namespace deleted while it could be in use."""
        self.format = 1
        """The newest format of any applied entry. Snapshots are written in this format."""
        self.next_epoch = 1
        self.next_revision = 1
        self.prepared = PreparedShards()
        self._once: dict[str, tuple[str, Outcome]] = {}

    def apply(self, entry: Entry) -> Outcome:
        """Apply a log entry and return its outcome."""
        if isinstance(entry, Once):
            stored = self._stored_outcome(entry)
            if stored is not None:
                return stored
            outcome = self._apply(entry.command)
            self._once[entry.key] = (entry.digest, outcome)
            while len(self._once) > ONCE_MAX:
                del self._once[next(iter(self._once))]
            return outcome
        return self._apply(entry)

    def check(self, entry: Entry) -> Outcome:
        """Return the outcome that `apply` would have, without changing anything."""
        if isinstance(entry, Once):
            return self._stored_outcome(entry) or self.check(entry.command)
        match entry:
            case Bootstrap():
                return self._check_bootstrap(entry)
            case ForceNewCluster() | RecoverCluster():
                return self._check_force(self._as_forced(entry))
            case CreateNamespace():
                return self._check_create(entry)
            case BeginRestore():
                return self._check_create(creation_for(entry))
            case DeleteNamespace():
                return self._check_delete(entry)
            case MoveMember() | ChangeMembers():
                return self._check_move(entry)
            case RaiseEpochFloor():
                return check_floor(entry, self.next_epoch)
            case PrepareShards():
                return Applied()
            case _:
                return self._decide(entry)[1]

    def remembers(self, key: str) -> bool:
        """Whether an outcome is stored for this idempotency key."""
        return key in self._once

    def _stored_outcome(self, once: Once) -> Outcome | None:
        if once.key not in self._once:
            return None
        digest, outcome = self._once[once.key]
        if digest == once.digest:
            return outcome
        return Refused(
            Reason.IDEMPOTENCY_KEY_REUSED,
            f"idempotency key {once.key!r} was already used for a different request; use a new key",
        )

    def _apply(self, command: Command) -> Outcome:  # noqa: C901 - one case per command
        match command:
            case Bootstrap():
                outcome = self._check_bootstrap(command)
                if isinstance(outcome, Applied):
                    self.cluster_id = command.cluster_id
                    self.next_epoch = max(self.next_epoch, command.epoch_base)
                return outcome
            case ForceNewCluster() | RecoverCluster():
                return self._force(command)
            case CreateNamespace():
                outcome = self._check_create(command)
                if isinstance(outcome, Applied) and outcome.created:
                    self._create(command)
                return outcome
            case BeginRestore():
                return self._begin_restore(command)
            case DeleteNamespace():
                outcome = self._check_delete(command)
                if isinstance(outcome, Applied):
                    self._delete(command.namespace)
                return outcome
            case MoveMember() | ChangeMembers():
                return self._move(command)
            case RaiseEpochFloor():
                return self._raise_floor(command)
            case PrepareShards():
                self.prepared.step_toward(max(0, min(command.count, SHARDS_MAX)))
                return Applied()
            case _:
                txn, outcome = self._decide(command)
                if isinstance(outcome, Applied) and txn is not None:
                    self._commit(txn)
                return outcome

    def _commit(self, txn: Transaction) -> None:
        txn.base.jobs.update(txn.jobs)
        if txn.loads is not None:
            txn.base.saved_loads = txn.loads
        elif not txn.is_empty:
            txn.base.commit(txn, self._take_revision())
            self.changed.record(txn.base.info.name)
            self.next_epoch = txn.next_epoch

    def _decide(self, command: NamespaceCommand) -> tuple[Transaction | None, Outcome]:
        namespace = self.namespaces.get(command.namespace)
        if namespace is None:
            return None, Refused(Reason.NAMESPACE_NOT_FOUND, f"no namespace {command.namespace!r}")
        txn = Transaction(namespace, self.next_epoch, at_ms=getattr(command, "at_ms", 0))
        txn.records_details = self.format >= ACTION_DETAILS_FORMAT
        txn.keeps_wakes = self.format >= KEPT_WAKES_FORMAT
        outcome = decide(txn, command)
        if txn.next_epoch > max(self.next_epoch, EPOCH_MAX + 1):
            return None, Refused(Reason.QUOTA_EXCEEDED, "the epoch counter is used up")
        return txn, outcome

    def _take_revision(self) -> int:
        revision = self.next_revision
        self.next_revision += 1
        return revision

    def _check_bootstrap(self, command: Bootstrap) -> Outcome:
        if self.cluster_id is not None:
            return Refused(
                Reason.CONFLICT, f"the cluster is already initialized as {self.cluster_id!r}"
            )
        if not command.cluster_id or not 0 < command.epoch_base <= EPOCH_MAX:
            return Refused(Reason.INVALID, "bootstrap requires a cluster id and a valid epoch base")
        return Applied(resource=command.cluster_id, created=True)

    def _check_force(self, command: ForceNewCluster) -> Outcome:
        if command.former_id and command.former_id == self.former_id:
            return Applied(resource=self.cluster_id or "")
        if self.cluster_id is None or command.former_id != self.cluster_id:
            return Refused(
                Reason.CONFLICT, f"this is cluster {self.cluster_id!r}, not {command.former_id!r}"
            )
        if command.cluster_id in ("", self.cluster_id):
            return Refused(Reason.INVALID, "the new cluster id must be non-empty and different")
        if not 0 < command.epoch_base <= EPOCH_MAX:
            return Refused(Reason.INVALID, f"the epoch base must be 1 to {EPOCH_MAX}")
        return Applied(resource=command.cluster_id, created=True)

    def _as_forced(self, command: ForceNewCluster | RecoverCluster) -> ForceNewCluster:
        if isinstance(command, ForceNewCluster):
            return command
        current = self.cluster_id or ""
        return ForceNewCluster(
            cluster_id=f"{current.partition('.')[0]}.{command.cluster_id}",
            former_id=command.outdated_id or current,
            epoch_base=recovery_base(command.epoch_base, self.next_epoch),
            at_ms=command.at_ms,
        )

    def _force(self, request: ForceNewCluster | RecoverCluster) -> Outcome:
        command = self._as_forced(request)
        outcome = self._check_force(command)
        if isinstance(outcome, Refused) or not outcome.created:
            return outcome
        if isinstance(request, RecoverCluster):
            self.next_revision += RECOVERY_GAP  # running nodes order member moves by revision
        needs_seal = isinstance(request, RecoverCluster) and bool(request.outdated_id)
        self.former_id, self.cluster_id = command.former_id, command.cluster_id
        self.next_epoch = max(self.next_epoch, command.epoch_base)
        for namespace in self.namespaces.values():
            txn = Transaction(namespace, self.next_epoch, at_ms=command.at_ms)
            open_window(txn, command.former_id, command.at_ms, needs_seal=needs_seal)
            namespace.commit(txn, self._take_revision())
            self.changed.record(namespace.info.name)
        return outcome

    def _raise_floor(self, command: RaiseEpochFloor) -> Outcome:
        outcome = check_floor(command, self.next_epoch)
        if isinstance(outcome, Applied) and outcome.created:
            self.next_epoch = command.above + 1
            for namespace in self.namespaces.values():
                txn = Transaction(namespace, self.next_epoch, at_ms=command.at_ms)
                record_floor(txn, command)
                self._commit(txn)
        return outcome

    def _check_create(self, command: CreateNamespace) -> Outcome:
        if error := kind_error(command.kind, command.policy):
            return Refused(Reason.INVALID, f"policy.idle_shard_ttl_s {error}")
        existing = self.namespaces.get(command.namespace)
        if existing is not None:
            info = existing.info
            if (info.kind, info.shard_count) == (command.kind, command.shard_count):
                return Applied(resource=command.namespace)
            return Refused(
                Reason.NAMESPACE_EXISTS,
                f"namespace {command.namespace!r} exists: {info.kind}, {info.shard_count} shards",
            )
        if len(self.namespaces) >= NAMESPACES_MAX:
            return Refused(Reason.QUOTA_EXCEEDED, f"{NAMESPACES_MAX} namespaces exist already")
        shards_max = min(command.policy.max_shards, SHARDS_MAX)
        if command.kind is NamespaceKind.FIXED and not 1 <= command.shard_count <= shards_max:
            return Refused(Reason.INVALID, f"shard_count must be 1 to {shards_max}")
        return Applied(resource=command.namespace, created=True, count=command.shard_count)

    def _create(self, command: CreateNamespace) -> None:
        revision = self._take_revision()
        info = Namespace(
            name=command.namespace,
            kind=command.kind,
            shard_count=command.shard_count,
            policy=command.policy,
            created_at_ms=command.at_ms,
            created_revision=revision,
            lease_bound_s=command.policy.lease_ttl_s,
            window=ClaimWindow(
                lease_s=max(command.policy.lease_ttl_s, self.former.pop(command.namespace, 0.0)),
                epoch_floor=self.next_epoch,
            ),
        )
        if command.kind is NamespaceKind.FIXED:
            revision = self._take_revision()
        created = NamespaceState(info, revision)
        if command.kind is NamespaceKind.FIXED:
            tables = PreparedShards()
            if self.prepared.count <= command.shard_count:  # otherwise they are for a larger one
                tables, self.prepared = self.prepared, tables
            tables.resize(command.shard_count)
            created.shards, created.placeable = tables.shards, tables.placeable
        self.namespaces[command.namespace] = created
        self.changed.record(command.namespace)

    def _begin_restore(self, command: BeginRestore) -> Outcome:
        outcome = self._apply(creation_for(command))
        if isinstance(outcome, Applied):
            namespace = self.namespaces[command.namespace]
            txn = Transaction(namespace, self.next_epoch, at_ms=command.at_ms)
            begin_restore(txn, command)
            self._commit(txn)
        return outcome

    def _check_delete(self, command: DeleteNamespace) -> Outcome:
        namespace = self.namespaces.get(command.namespace)
        if namespace is None:
            return Refused(Reason.NAMESPACE_NOT_FOUND, f"no namespace {command.namespace!r}")
        if namespace.executors and not command.force:
            return Refused(
                Reason.NAMESPACE_NOT_EMPTY,
                f"{len(namespace.executors)} executors live in {command.namespace!r}",
            )
        return Applied(resource=command.namespace)

    def _delete(self, name: str) -> None:
        deleted = self.namespaces.pop(name)
        self.changed.record_deletion(name)
        info = deleted.info
        if deleted.executors or info.window is not None:
            # Executors may still hold leases. A new namespace of this name must wait for them.
            window_s = 0.0 if info.window is None else info.window.lease_s
            self.former[name] = max(info.lease_bound_s, window_s)
            while len(self.former) > NAMESPACES_MAX:
                del self.former[next(iter(self.former))]

    def _move(self, command: MoveMember | ChangeMembers) -> Outcome:
        node, outcome = command.node, self._check_move(command)
        if isinstance(command, ChangeMembers):
            self.moved.pop(node, None)
        elif isinstance(outcome, Applied) and outcome.created:
            self.moved[node] = MovedMember(node, command.raft, command.api, self._take_revision())
        return outcome

    def _check_move(self, command: MoveMember | ChangeMembers) -> Outcome:
        if isinstance(command, ChangeMembers):
            return Applied(resource=command.node)
        node, raft, api = command.node, command.raft, command.api
        if not (node and 0 < len(raft) <= ADDRESS_CHARS_MAX and 0 < len(api) <= URL_CHARS_MAX):
            return Refused(Reason.INVALID, "a member needs a name, an address and a URL")
        current = self.moved.get(node)
        if current is not None and (current.raft, current.api) == (raft, api):
            return Applied(resource=node)
        for other in self.moved.values():
            if other.node != node and other.raft == raft:
                return Refused(Reason.CONFLICT, f"{raft} is the address of {other.node}")
        if current is None and len(self.moved) >= MEMBERS_MAX:
            return Refused(Reason.QUOTA_EXCEEDED, f"{MEMBERS_MAX} members were moved already")
        return Applied(resource=node, created=True)

    def image(self) -> ClusterImage:
        """Copy the current state."""
        return self._image(tuple(n.image() for n in self.namespaces.values()))

    def view(self) -> ClusterImage:
        """Return an image that is read lazily and is unaffected by later entries."""
        return self._image(tuple(n.view() for n in self.namespaces.values()))

    def _image(self, namespaces: tuple[NamespaceImage, ...]) -> ClusterImage:
        return ClusterImage(
            cluster_id=self.cluster_id or "",
            next_epoch=self.next_epoch,
            next_revision=self.next_revision,
            once=tuple((key, digest, o) for key, (digest, o) in self._once.items()),
            namespaces=namespaces,
            moved=tuple(self.moved.values()),
            former=tuple(self.former.items()),
            former_id=self.former_id,
            format=self.format,
        )

    @classmethod
    def from_image(cls, image: ClusterImage) -> ClusterState:
        """Restore the state from an image."""
        return cls.of(image, (NamespaceState.from_image(n) for n in image.namespaces))

    @classmethod
    def of(cls, image: ClusterImage, namespaces: Iterable[NamespaceState]) -> ClusterState:
        """Restore the state from an image, with namespaces that were loaded separately."""
        state = cls()
        state.cluster_id = image.cluster_id or None
        state.next_epoch = image.next_epoch
        state.next_revision = image.next_revision
        state._once = {key: (digest, outcome) for key, digest, outcome in image.once}
        state.namespaces = {n.info.name: n for n in namespaces}
        state.former = dict(image.former)
        state.moved = {member.node: member for member in image.moved}
        state.former_id = image.former_id
        state.format = image.format
        return state
