"""Tracks the shards that had to move because their executor left, was lost or was drained."""

from collections.abc import Collection, Container
from typing import Final

from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.state.namespace import NamespaceState

OWNERS_MAX: Final = 8
"""Former owners kept per shard. The oldest is dropped first."""

RECALLED_MS: Final = 3_600_000
"""How far back a new leader reads the ownership history."""

_DEPARTURES: Final = (Cause.LEAVING, Cause.LOST, Cause.DRAIN)
_MANUAL: Final = (Cause.OPERATOR, Cause.PIN)


class DisplacedShards:
    """The former owners of each displaced shard, until it is back with the first of them."""

    def __init__(self) -> None:
        self._owners: dict[str, tuple[str, ...]] = {}
        """By key, the executors that the shard had to leave, oldest first."""
        self._keys: dict[str, dict[str, None]] = {}
        """The same relation, by executor."""

    def __contains__(self, key: str) -> bool:
        return key in self._owners

    def former_owners(self) -> Collection[str]:
        """The executors from which any shard is displaced."""
        return self._keys.keys()

    def keys_from(self, executor: str) -> Collection[str]:
        """The shards that had to leave this executor."""
        return self._keys.get(executor, {}).keys()

    def first_owner(self, key: str, among: Container[str]) -> str | None:
        """The shard's earliest former owner among these executors."""
        return next((name for name in self._owners.get(key, ()) if name in among), None)

    def before_change(self, key: str, before: Shard | None, after: Shard | None) -> None:
        """Follow a change of a shard's record; called by `NamespaceState.commit`."""
        if before is None or after is None or after.fate is not None:
            self._set(key, ())
        elif before.executor != after.executor:
            if after.cause in _MANUAL:
                self._set(key, ())
                return
            left = before.executor if after.cause in _DEPARTURES else None
            self._set(key, _after_move(self._owners.get(key, ()), left, after.executor))

    def recall(self, namespace: NamespaceState, at_ms: int) -> None:
        """Find the shards that were displaced before this leader's term.

        The ownership history has no causes, and the event log is shorter. A move without an event
        counts if its source is not open now, or has joined since.
        """
        was_forced = {
            event.epoch: event.cause in _DEPARTURES
            for event in namespace.events.kept()
            if event.kind is EventKind.HANDOFF_FINISHED
        }
        current: dict[str, str | None] = {}
        owners: dict[str, tuple[str, ...]] = {}
        for key, executor, epoch, since_ms in namespace.tenures.kept():
            left, current[key] = current.get(key), executor
            if left == executor or since_ms < at_ms - RECALLED_MS:
                continue
            record = namespace.executors.get(left or "")
            has_stayed = record and record.joined_at_ms < since_ms and namespace.is_eligible(record)
            if not was_forced.get(epoch, not has_stayed):
                left = None
            owners[key] = _after_move(owners.get(key, ()), left, executor)
        for key, former in owners.items():
            shard = namespace.shards.get(key)
            if shard is not None and shard.fate is None and shard.cause not in _MANUAL:
                self._set(key, _after_move(former, None, shard.executor))

    def clear(self) -> None:
        """Accept the current placement."""
        self._owners, self._keys = {}, {}

    def _set(self, key: str, owners: tuple[str, ...]) -> None:
        for name in self._owners.pop(key, ()):
            del self._keys[name][key]
            if not self._keys[name]:
                del self._keys[name]
        for name in owners:
            self._keys.setdefault(name, {})[key] = None
        if owners:
            self._owners[key] = owners


def _after_move(owners: tuple[str, ...], left: str | None, arrived: str | None) -> tuple[str, ...]:
    """The former owners after a move. `left` is None unless the shard had to leave its owner."""
    if arrived in owners:
        return owners[: owners.index(arrived)]
    return owners if left is None else (*owners, left)[-OWNERS_MAX:]
