"""Warns a caller whose action may seem to have succeeded when it has not."""

import difflib
from collections.abc import Iterable, Mapping
from heapq import nlargest
from typing import Final

from coordinator.core.model.actions import Target
from coordinator.core.model.types import TargetKind
from coordinator.core.state.namespace import NamespaceState
from shard_coordinator._support.action_warnings import describe_location

_COMPARED_MAX: Final = 8
"""Names that `difflib` compares. It needs 0.2 ms for each, and a fleet may have thousands."""


def closest_host(host: str, known: Iterable[str]) -> str | None:
    """Return the host that was probably meant, ignoring case and a missing or extra domain."""
    host, names = host.lower(), {name.lower(): name for name in sorted(known)}
    matches = [
        name for name in names if f"{name}.".startswith(f"{host}.") or host.startswith(f"{name}.")
    ] or difflib.get_close_matches(host, _most_alike(host, names), n=1)
    return names[matches[0]] if matches else None


def _most_alike(host: str, names: Iterable[str]) -> list[str]:
    """The names that contain the most of the host's substrings of three characters."""
    parts = {host[start : start + 3] for start in range(len(host))}
    return nlargest(
        _COMPARED_MAX, names, key=lambda name: (sum(map(name.__contains__, parts)), -len(name))
    )


def known_locations(namespaces: Mapping[str, NamespaceState]) -> set[Target]:
    """The hosts and zones that any namespace uses, or has drained of shards. None is misspelt."""
    known = set[Target]()
    for namespace in namespaces.values():
        for kind in (TargetKind.HOST, TargetKind.ZONE):
            known.update((kind, name) for name in namespace.locations(kind))
        known.update(target for target, drain in namespace.drains.items() if drain.moved)
    return known


def no_executors(namespace: NamespaceState, target: Target, *, suggest: bool = True) -> list[str]:
    """Warn of a host or zone without executors. It is accepted, since some may join later."""
    kind, name = target
    known = namespace.locations(kind)
    if kind is TargetKind.EXECUTOR or name in known:
        return []
    command = f"shardctl -n {namespace.info.name} executor list -o wide"
    hint = f"check the {kind.value.upper()} column of `{command}`"
    if suggest and known and (match := closest_host(name, known)):
        hint = f"did you mean {match!r}?"
    location = describe_location(kind.value, name)
    return [f"namespace {namespace.info.name!r} has no executor {location}; {hint}"]
