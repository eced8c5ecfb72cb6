"""Compares a namespace in a backup with the one in the cluster, to say what a restore changes."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from heapq import nsmallest
from typing import Any, Final

import msgspec

from shard_coordinator import views
from shard_coordinator.admin.transfer.records import Backup, Difference, ShardRecord
from shard_coordinator.wire.protocol import decoded, encoded

ITEMS_MAX: Final = 1_000
_PLAIN: Final = ShardRecord("")

Target = tuple[str, str]
"""The kind and the name of what is drained or cordoned."""


@dataclass(slots=True)
class Contents:
    """What a restore sets in a namespace, without the actions that have expired."""

    policy: dict[str, Any] = field(default_factory=dict)  # by dotted path, without the pools
    pools: dict[str, views.Pool] = field(default_factory=dict)
    shards: dict[str, ShardRecord] = field(default_factory=dict)
    wakes: set[str] = field(default_factory=set)
    # Actions are stored with their expiry.
    pins: dict[str, tuple[str, int | None]] = field(default_factory=dict)
    parks: dict[str, int | None] = field(default_factory=dict)
    drains: dict[Target, int | None] = field(default_factory=dict)
    cordons: dict[Target, int | None] = field(default_factory=dict)
    pauses: dict[str, int | None] = field(default_factory=dict)  # at most one

    @classmethod
    def of(cls, copy: Backup, at: str) -> Contents:
        """Read a copy of one namespace as of the time `at`."""
        at_ms = datetime.fromisoformat(at).timestamp() * 1000

        def is_current(until_ms: int | None) -> bool:
            return until_ms is None or until_ms > at_ms

        settings = decoded(bytes(copy.parts[0].settings), dict[str, Any])
        policy = dict(_flatten(msgspec.to_builtins(views.Policy())))
        policy.update(_flatten(settings["policy"]))
        pools = msgspec.convert(policy.pop("pools"), list[views.Pool])
        contents = cls(policy, {pool.name: pool for pool in pools})
        if (pause := settings.get("pause")) and is_current(pause.get("until_ms")):
            contents.pauses["balancer"] = pause.get("until_ms")
        for records in copy.records():
            contents.wakes.update(wake.key for wake in records.wakes)
            for shard in records.shards:
                contents.shards[shard.key] = shard if shard.temporary else _PLAIN
                if shard.parked is not None and is_current(shard.parked_until_ms):
                    contents.parks[shard.key] = shard.parked_until_ms
                if shard.pin and is_current(shard.pin_until_ms):
                    contents.pins[shard.key] = shard.pin, shard.pin_until_ms
            for saved, table in (
                (records.drains, contents.drains),
                (records.cordons, contents.cordons),
            ):
                for action in saved:
                    if is_current(action.get("until_ms")):
                        table[action["kind"], action["target"]] = action.get("until_ms")
        return contents


@dataclass(frozen=True, slots=True)
class Removals:
    """What a replacing restore removes before it adds the backup."""

    shards: Collection[str] = ()
    pins: Collection[ShardRecord] = ()  # the records that remove them
    parks: Collection[str] = ()
    drains: Collection[Target] = ()
    cordons: Collection[Target] = ()
    pauses: Collection[str] = ()

    def within(self, live: Contents) -> Removals:
        """Return the part that the namespace still has."""
        return Removals(
            shards=[key for key in self.shards if key in live.shards or key in live.wakes],
            pins=[record for record in self.pins if record.key in live.pins],
            parks=[key for key in self.parks if key in live.parks],
            drains=[target for target in self.drains if target in live.drains],
            cordons=[target for target in self.cordons if target in live.cordons],
            pauses=[name for name in self.pauses if name in live.pauses],
        )


def removals(saved: Contents, live: Contents, *, has_executors: bool) -> Removals:
    """Find what the backup lacks, or has with another expiry. Shards that may run are kept."""
    keys = set() if has_executors else live.shards.keys() | (live.wakes - saved.wakes)
    shards = keys - saved.shards.keys()
    return Removals(
        shards=sorted(shards),
        pins=[
            ShardRecord(key, pin="", temporary=live.shards[key].temporary)
            for key in sorted(live.pins.keys() - saved.pins.keys() - shards)
        ],
        parks=sorted(live.parks.keys() - saved.parks.keys() - shards),
        drains=[target for target, _ in live.drains.items() - saved.drains.items()],
        cordons=[target for target, _ in live.cordons.items() - saved.cordons.items()],
        pauses=[name for name, _ in live.pauses.items() - saved.pauses.items()],
    )


def differences(
    namespace: views.NamespaceView, saved: Contents, live: Contents, removed: Removals
) -> list[Difference]:
    """List the changes. Those that overwrite something, or change what runs, are destructive."""
    existing = saved.shards.keys() & live.shards.keys()
    pins = {key for key in existing & saved.pins.keys() if saved.pins[key] != live.pins.get(key)}
    flipped = [key for key in existing if saved.shards[key].temporary != live.shards[key].temporary]
    overwrites: dict[str, Collection[str]] = {
        f"change {path}": [f"{encoded(old).decode()} -> {encoded(value).decode()}"]
        for path, value in saved.policy.items()
        if value != (old := live.policy.get(path))
    }
    overwrites |= {
        "delete pools": live.pools.keys() - saved.pools.keys(),
        "change pools": [n for n, pool in saved.pools.items() if live.pools.get(n, pool) != pool],
        "delete shards": removed.shards,
        "let shards time out": [key for key in flipped if saved.shards[key].temporary],
        "unpark": removed.parks,
        "change the expiry of parks": [
            key
            for key, until_ms in saved.parks.items()
            if live.parks.get(key, until_ms) != until_ms
        ],
        "unpin": [record.key for record in removed.pins],
        "change pins": [f"{key} to {saved.pins[key][0]}" for key in pins & live.pins.keys()],
        "undrain": _names(removed.drains),
        "uncordon": _names(removed.cordons),
        "resume": removed.pauses,
    }
    disruptions: dict[str, Collection[str]] = {
        "add pools": saved.pools.keys() - live.pools.keys(),
        "park": (saved.parks.keys() - live.parks.keys()) & existing,
        "pin": [f"{key} to {saved.pins[key][0]}" for key in pins - live.pins.keys()],
        "create pinned shards, which run even if no executor lists them": (
            saved.pins.keys() - existing - saved.parks.keys()
        ),
        "drain": _names(saved.drains.keys() - (live.drains.keys() - removed.drains)),
    }
    additions: dict[str, Collection[str]] = {
        "create shards": saved.shards.keys() - existing,
        "add wakes": saved.wakes - live.wakes,
        "keep shards from timing out": [key for key in flipped if live.shards[key].temporary],
        "cordon": _names(saved.cordons.keys() - (live.cordons.keys() - removed.cordons)),
        "pause": saved.pauses.keys() - (live.pauses.keys() - removed.pauses),
    }
    # After a total loss, a question would delay the restore until parked shards have started.
    is_in_service = bool(namespace.executors) and not namespace.recovering
    groups = ((overwrites, True), (disruptions, is_in_service), (additions, False))
    return [
        Difference(namespace.namespace, change, len(items), nsmallest(ITEMS_MAX, items), is_marked)
        for changes, is_marked in groups
        for change, items in changes.items()
        if items
    ]


def _names(targets: Collection[Target]) -> list[str]:
    return [f"{kind} {name}" for kind, name in targets]


def _flatten(fields: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in fields.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value
