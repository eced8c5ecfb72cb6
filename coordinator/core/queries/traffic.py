"""Describes the hosts whose workers cannot be reached, by other workers or by routers."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from heapq import nsmallest
from typing import Final

from coordinator.core.failures.trackers.call_ports import endpoint_of
from coordinator.core.model.types import Executor
from coordinator.core.queries.plurals import counted
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

NAMES_MAX: Final = 5
"""Executors, hosts or shards named in one message."""


@dataclass(frozen=True, slots=True)
class UnreachableHost:
    """A host with workers from which others get no response."""

    host: str
    addresses: set[str]
    """Where those workers listen, as `HOST:PORT`."""
    from_hosts: set[str]


def unreachable_hosts(namespace: NamespaceState, soft: SoftState) -> list[UnreachableHost]:
    """The confirmed pairs, starting with the host that most others cannot reach."""
    links = soft.links
    return _by_host(
        (
            record,
            record.profile.call_address if name in links.closed_ports else record.profile.address,
            hosts_of(namespace, reporters),
        )
        for name, reporters in links.reporters.items()
        if (record := namespace.executors.get(name)) is not None
    )


def hosts_that_routers_miss(
    namespace: NamespaceState, soft: SoftState, now: float, *, is_closed_to_all: bool
) -> list[UnreachableHost]:
    """The ports for calls that routers cannot reach, and for which no witness confirms that."""
    return _by_host(
        (record, record.profile.call_address, port.router_hosts)
        for port in soft.ports.missed(namespace, now)
        if port.is_closed_to_all == is_closed_to_all
        and port.executor not in soft.links.closed_ports
        and (record := namespace.executors.get(port.executor)) is not None
    )


def _by_host(ports: Iterable[tuple[Executor, str, list[str]]]) -> list[UnreachableHost]:
    """Group executors, each with its address and the hosts that cannot reach it."""
    found: dict[str, UnreachableHost] = {}
    for record, address, from_hosts in ports:
        if from_hosts:
            host = record.profile.host or record.id
            entry = found.setdefault(host, UnreachableHost(host, set(), set()))
            entry.addresses.add(endpoint_of(address) or record.id)
            entry.from_hosts.update(from_hosts)
    return sorted(found.values(), key=lambda entry: (-len(entry.from_hosts), entry.host))


def hosts_of(namespace: NamespaceState, executors: Iterable[str]) -> list[str]:
    """The sorted hosts of the executors that are still registered."""
    records = filter(None, map(namespace.executors.get, executors))
    return sorted({record.profile.host or record.id for record in records})


def describe_unreachable(hosts: list[UnreachableHost], callers: str = "Workers") -> str:
    """Name the first hosts and their addresses."""
    parts = [
        f"{list_names(one.from_hosts)} cannot reach {one.host} at {list_names(one.addresses)}"
        for one in hosts[:NAMES_MAX]
    ]
    unnamed = len(hosts[NAMES_MAX:])
    more = f"; this affects {counted(unnamed, 'more host')}" if unnamed else ""
    return f"{callers} on {'; '.join(parts)}{more}."


def list_names(names: Collection[str]) -> str:
    """List the first few names, and count the rest."""
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(nsmallest(NAMES_MAX, names)) + more
