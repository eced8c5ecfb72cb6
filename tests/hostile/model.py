"""A model of a namespace, against which `machine.py` checks the responses to random requests.

It encodes the guarantees, not the implementation: eligible owners, expected responses and
increasing epochs. Where the coordinator is free to choose, as in placement, it records the choice.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple


@dataclass
class ExecutorProcess:
    """One incarnation, as its own process sees it."""

    incarnation: str
    sequence: int = 1
    """Numbers its heartbeats."""
    held: dict[str, int] = field(default_factory=dict)
    """The epoch of each shard that it runs."""
    term: int = 0
    """The Raft term of the leader that acknowledged its last heartbeat."""


class Ownership(NamedTuple):
    executor: str
    epoch: int


@dataclass
class RoutingTable:
    """A routing table as a reader keeps it: a snapshot, then deltas."""

    cursor: str = ""
    owners: dict[str, Ownership] = field(default_factory=dict)
    moving: dict[str, str] = field(default_factory=dict)
    """The target of each shard that is in a handoff."""
    parked: frozenset[str] = frozenset()

    @property
    def revision(self) -> int:
        """A cursor is `CLUSTER_ID:REVISION`. Before the first response, the revision is 0."""
        return int(self.cursor.rpartition(":")[2] or 0)

    def updated_by(self, body: dict[str, Any]) -> RoutingTable:
        """Return this table with a routing response applied."""
        owners = {key: Ownership(*pair) for key, pair in body["owners"].items()}
        cursor, moving = str(body["cursor"]), dict(body["moving"])
        parked = frozenset(body["parked"])
        if body["kind"] == "snapshot":
            return RoutingTable(cursor, owners, moving, parked)
        # A delta replaces everything that was known about the shards that it mentions.
        mentioned = owners.keys() | parked | set(body["removed"])
        kept_owners = {key: owner for key, owner in self.owners.items() if key not in mentioned}
        kept_moving = {key: target for key, target in self.moving.items() if key not in mentioned}
        return RoutingTable(
            cursor, kept_owners | owners, kept_moving | moving, (self.parked - mentioned) | parked
        )


@dataclass
class Model:
    """The expected state after the requests so far."""

    alive: dict[str, ExecutorProcess] = field(default_factory=dict)
    closed: dict[tuple[str, str], str] = field(default_factory=dict)
    """Why each past incarnation ended, by executor name and incarnation."""
    cordoned: set[str] = field(default_factory=set)
    drained: set[str] = field(default_factory=set)
    keys: set[str] = field(default_factory=set)
    """The shards that exist."""
    retired: set[str] = field(default_factory=set)
    """Retired shards, which disappear once their owners have stopped them."""
    parked: set[str] = field(default_factory=set)
    pins: dict[str, str] = field(default_factory=dict)
    """The executor of each pinned shard."""
    last_seen: dict[str, Ownership] = field(default_factory=dict)
    """The last observed owner and epoch of every key ever seen."""

    @property
    def open_executors(self) -> set[str]:
        """Executors that may be given shards."""
        return set(self.alive) - self.cordoned - self.drained

    @property
    def keys_pinned_to_closed_executors(self) -> set[str]:
        """Shards whose pin names an executor that is gone, cordoned or drained."""
        return {key for key, name in self.pins.items() if name not in self.open_executors}

    def close_incarnation(self, name: str, cause: str) -> None:
        """Record that the incarnation of a running executor has ended."""
        self.closed[name, self.alive.pop(name).incarnation] = cause

    def check_and_record(self, table: RoutingTable) -> None:
        """Check a table against all invariants and record its epochs."""
        for key, (owner, epoch) in table.owners.items():
            assert key in self.keys, f"{key!r} was never declared"
            assert owner in self.alive, f"{key!r} belongs to {owner}, who is gone"
            before = self.last_seen.get(key)
            if before is not None:
                old_owner, old_epoch = before
                assert epoch >= old_epoch, f"the epoch of {key!r} fell from {old_epoch} to {epoch}"
                if owner != old_owner:
                    assert epoch > old_epoch, f"{key!r} changed hands under one epoch {epoch}"
            self.last_seen[key] = Ownership(owner, epoch)
        epochs = [epoch for _, epoch in table.owners.values()]
        assert len(epochs) == len(set(epochs)), "one epoch was given twice"
        assert table.parked <= self.parked, "a key is parked without a park request"
        assert not table.parked & table.owners.keys()
        for key, target in table.moving.items():
            assert target in self.alive
            assert table.owners[key].executor != target
