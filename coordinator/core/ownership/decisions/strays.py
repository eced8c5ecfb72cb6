"""Reports shards that an executor runs without owning them."""

from typing import Final

from coordinator.core.commands import Command, NoteStrays, Stray
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

NOTED_MAX: Final = 64
"""Strays per command. With more, their events would be merged into one summary."""


def find_strays(
    namespace: NamespaceState, soft: SoftState, now: float, *, only_new: bool = False
) -> list[Stray]:
    """List the confirmed strays, each with another executor that also reports it, if any."""
    strays = list(soft.strays.confirmed(namespace, now))
    holders: dict[str, list[str]] = {}
    for executor, key, _ in strays:
        holders.setdefault(key, []).append(executor)
    reported: dict[str, frozenset[str]] = {}
    for key, names in holders.items():
        shard = namespace.shards.get(key)
        owner = None if shard is None else shard.executor
        if owner is None:
            continue
        if owner not in reported:
            reported[owner] = frozenset(soft.reports.keys.get(owner, ()))
        if key in reported[owner]:
            names.insert(0, owner)
    if only_new:
        strays = list(soft.strays.confirmed(namespace, now, only_new=True))
    return [
        Stray(
            key=key,
            executor=executor,
            epoch=epoch,
            other=next((name for name in holders[key] if name != executor), None),
        )
        for executor, key, epoch in strays
    ]


def plan_strays(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Emit events for newly confirmed strays."""
    if not len(soft.strays):
        return []
    strays = find_strays(namespace, soft, now, only_new=True)[:NOTED_MAX]
    if not strays:
        return []
    for stray in strays:
        soft.strays.mark_reported(stray.executor, stray.key)
    return [NoteStrays(namespace=namespace.info.name, strays=tuple(strays), at_ms=at_ms)]
