"""Describes the hosts whose workers cannot reach each other."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from heapq import nsmallest
from typing import Final

from coordinator.core.queries.plurals import counted
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

NAMES_MAX: Final = 5
"""Executors, hosts or shards named in one message."""


@dataclass(frozen=True, slots=True)
class UnreachableHost:
    """A host with workers from which other workers get no response."""

    host: str
    addresses: set[str]
    """Where those workers listen, as `HOST:PORT`."""
    from_hosts: set[str]


def unreachable_hosts(namespace: NamespaceState, soft: SoftState) -> list[UnreachableHost]:
    """The confirmed pairs, starting with the host that most others cannot reach."""
    found: dict[str, UnreachableHost] = {}
    for target, reporters in soft.links.reporters.items():
        record, from_hosts = namespace.executors.get(target), hosts_of(namespace, reporters)
        if record is not None and from_hosts:
            host = record.profile.host or target
            entry = found.setdefault(host, UnreachableHost(host, set(), set()))
            address = record.profile.address.rpartition("://")[2].partition("#")[0]
            entry.addresses.add(address or target)
            entry.from_hosts.update(from_hosts)
    return sorted(found.values(), key=lambda entry: (-len(entry.from_hosts), entry.host))


def hosts_of(namespace: NamespaceState, executors: Iterable[str]) -> list[str]:
    """The sorted hosts of the executors that are still registered."""
    records = filter(None, map(namespace.executors.get, executors))
    return sorted({record.profile.host or record.id for record in records})


def describe_unreachable(hosts: list[UnreachableHost]) -> str:
    """Name the first hosts and their addresses."""
    parts = [
        f"{list_names(one.from_hosts)} cannot reach {one.host} at {list_names(one.addresses)}"
        for one in hosts[:NAMES_MAX]
    ]
    unnamed = len(hosts[NAMES_MAX:])
    more = f"; this affects {counted(unnamed, 'more host')}" if unnamed else ""
    return f"Workers on {'; '.join(parts)}{more}."


def list_names(names: Collection[str]) -> str:
    """List the first few names, and count the rest."""
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(nsmallest(NAMES_MAX, names)) + more
