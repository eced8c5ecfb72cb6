"""Describes the hosts whose workers cannot reach each other."""

from collections.abc import Collection
from dataclasses import dataclass
from heapq import nsmallest
from typing import Final

from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

NAMES_MAX: Final = 5
"""Executors, hosts or shards named in one message."""


@dataclass(frozen=True, slots=True)
class BrokenPath:
    """Workers on one host get no response from workers on another."""

    from_host: str
    to_host: str
    addresses: frozenset[str]
    """Where those workers listen, as `HOST:PORT`."""


def broken_paths(namespace: NamespaceState, soft: SoftState) -> list[BrokenPath]:
    """The confirmed pairs, by host."""
    records = namespace.executors
    found: dict[tuple[str, str], set[str]] = {}
    for reporter, target in soft.cut_offs.pairs:
        if reporter in records and target in records:
            to = records[target].profile
            hosts = (records[reporter].profile.host or reporter, to.host or target)
            address = to.address.rpartition("://")[2].partition("#")[0]
            found.setdefault(hosts, set()).add(address or target)
    return [BrokenPath(*hosts, frozenset(found[hosts])) for hosts in sorted(found)]


def describe_paths(paths: Collection[BrokenPath]) -> str:
    """Name the hosts and addresses, starting with the host that most others cannot reach."""
    by_target: dict[str, list[BrokenPath]] = {}
    for path in paths:
        by_target.setdefault(path.to_host, []).append(path)
    groups = sorted(by_target.values(), key=lambda group: (-len(group), group[0].to_host))
    parts = [
        f"{list_names([path.from_host for path in group])} cannot reach {group[0].to_host} at"
        f" {list_names({address for path in group for address in path.addresses})}"
        for group in groups[:NAMES_MAX]
    ]
    more = f"; {len(groups) - NAMES_MAX} more hosts are affected" if groups[NAMES_MAX:] else ""
    return f"Workers on {'; '.join(parts)}{more}."


def list_names(names: Collection[str]) -> str:
    """List the first few names, and count the rest."""
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(nsmallest(NAMES_MAX, names)) + more
