"""Checks on the states that the nodes apply: equal replicas, justified recoveries, current reads.

The log orders all writes, so a read is linearizable if it shows a committed state that is no older
than the newest one that any node had applied when the read began. That needs no search.

A *recovery* gives the cluster a new id after a loss of state. It must not happen without one.

The system simulation has one `ReplicaChecker` per run, and reports to it every applied state,
injected loss of state and linearizable lookup.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from coordinator.node import Node
from tests.sim.system.programs import NAMESPACE

COMPARE_EVERY: Final = 5
"""Replicas are compared only at every fifth log index, because a digest costs a whole snapshot."""


class Position(NamedTuple):
    """Orders states, even if a recovery reuses log indexes."""

    recoveries: int
    log_index: int


BEFORE_ANY_STATE: Final = Position(recoveries=-1, log_index=0)
Owner = tuple[str, int]
"""An executor and its epoch."""


@dataclass(frozen=True, slots=True)
class ReadStart:
    """What had been applied when a read began."""

    position: Position
    rollbacks: int


class ReplicaChecker:
    """Observes every node after each batch of entries."""

    def __init__(self, keys: Sequence[str], fail: Callable[[str], None]) -> None:
        """`keys` are the shards that may be looked up, and `fail` reports a violation."""
        self.reads = 0
        self.comparisons = 0
        """These two count the checks that were made, for the outcome of the run."""
        self._keys = keys
        self._fail = fail
        self.has_lost_state = False
        self._rollbacks = 0
        self._recoveries_by_cluster_id: dict[str, int] = {}
        self._newest = BEFORE_ANY_STATE
        self._digests: dict[Position, tuple[str, str]] = {}
        """The digest at each compared position, and the node that reached it first."""
        self._owners: dict[str, tuple[Position, dict[str, Owner]]] = {}
        """By cursor, the last position at which it was current, and the routable shards."""
        self._last_unowned: dict[str, Position] = {}
        """By shard, the last position at which it had no owner to route to."""

    def record_loss(self) -> None:
        """Record that committed entries may be lost. A recovery is justified from now on."""
        self.has_lost_state = True
        self._digests.clear()  # a survivor may commit other entries at the lost indexes

    def record_rollback(self) -> None:
        """Record that all nodes went back to old journals, which no node can know at first."""
        self.record_loss()
        self._rollbacks += 1
        self._newest = BEFORE_ANY_STATE
        self._owners.clear()
        self._last_unowned.clear()

    def record(self, node: Node) -> None:
        """Check and remember a node's state."""
        cluster_id, name = node.store.state.cluster_id, node.settings.node.name
        if cluster_id is None:
            return
        if cluster_id not in self._recoveries_by_cluster_id:
            if self._recoveries_by_cluster_id and not self.has_lost_state:
                self._fail(f"{name} began a recovery, although no state was lost")
            self._recoveries_by_cluster_id[cluster_id] = len(self._recoveries_by_cluster_id)
        index = node.consensus.status().applied_index
        position = Position(self._recoveries_by_cluster_id[cluster_id], index)
        self._newest = max(self._newest, position)
        self._record_owners(node, position)
        if index % COMPARE_EVERY == 0:
            digest = node.store._machine.digest()
            if position in self._digests:
                self.comparisons += 1
            expected, first = self._digests.setdefault(position, (digest, name))
            if digest != expected:
                self._fail(f"the states of {first} and {name} differ at index {index}")

    def _record_owners(self, node: Node, position: Position) -> None:
        state = node.store.state
        if (namespace := state.namespaces.get(NAMESPACE)) is None:
            return
        owners = {
            key: (shard.executor, shard.epoch)
            for key, shard in namespace.shards.items()
            if shard.executor is not None and shard.fate is None  # neither parked nor retired
        }
        cursor = f"{state.cluster_id}:{namespace.revision}"
        last_position, _ = self._owners.get(cursor, (BEFORE_ANY_STATE, {}))
        if last_position < position:
            self._owners[cursor] = (position, owners)
        for key in self._keys:
            if key not in owners:
                self._last_unowned[key] = max(
                    self._last_unowned.get(key, BEFORE_ANY_STATE), position
                )

    def begin_read(self) -> ReadStart:
        """Call this before a linearizable lookup is sent."""
        return ReadStart(self._newest, self._rollbacks)

    def check_owner(self, start: ReadStart, key: str, owner: Owner, cursor: str) -> None:
        """Check a lookup that named an owner."""
        position, owners = self._owners.get(cursor, (BEFORE_ANY_STATE, {}))
        if owners.get(key) != owner:
            description = f"{key} on {owner} at {cursor}, but it was {owners.get(key)}"
            self._check_read(start, description, last_true_at=None)
        else:
            description = f"{key} at {cursor}, which was outdated"
            self._check_read(start, description, last_true_at=position)

    def check_unowned(self, start: ReadStart, key: str) -> None:
        """Check a lookup that found the shard missing, parked or unassigned."""
        description = f"no owner of {key}, which had one"
        self._check_read(start, description, last_true_at=self._last_unowned.get(key))

    def _check_read(
        self, start: ReadStart, description: str, *, last_true_at: Position | None
    ) -> None:
        """Fail if the result was never true, or was already outdated when the read began.

        Reads that span a rollback are not checked.
        """
        if start.rollbacks == self._rollbacks:
            self.reads += 1
            if last_true_at is None or last_true_at < start.position:
                self._fail(f"a linearizable lookup returned {description}")
