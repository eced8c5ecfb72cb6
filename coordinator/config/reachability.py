"""Finds, for `--check`, the addresses in the settings with which no cluster can form.

It looks up names and routes, but connects to nothing: the other nodes need not be running.
"""

import socket
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from coordinator.config.settings import Settings
from shard_coordinator._support.parsing.hosts import is_loopback, split_address

LOOKUP_S: Final = 5.0
"""How long to wait for all name lookups together."""

_ONE_FAMILY: Final = {"0.0.0.0": socket.AF_INET, "::": socket.AF_INET6}  # noqa: S104 - not bound
_FAMILY_NAMES: Final = {socket.AF_INET: "IPv4", socket.AF_INET6: "IPv6"}


class Problem(NamedTuple):
    """A message for the operator."""

    text: str
    is_error: bool = False
    """False if the node may work anyway, for example behind a proxy or once DNS is set up."""


def check_addresses(settings: Settings) -> list[Problem]:
    """Compare what the node listens on with what the others connect to. Blocks."""
    node, url = settings.node, urlsplit(settings.api_url)
    peers = {name: split_address(address) for name, address in node.peers.items()}
    api = url.hostname or "", url.port or (443 if url.scheme == "https" else 80)
    found = _resolve({api[0], *(host for host, _ in peers.values())})
    problems = [
        Problem(f"{host} does not resolve; the node starts, but nothing reaches that name yet")
        for host, ips in sorted(found.items())
        if not ips
    ]
    problems += _check_port("api.bind", settings.api.bind, api, found[api[0]])
    if len(peers) == 1:
        return problems
    own = peers.pop(node.name)
    bind = node.raft_bind or node.peers[node.name]
    problems += _check_port("node.raft_bind", bind, own, found[own[0]])
    remote = {name: found[host] for name, (host, _) in peers.items() if _external(found[host])}
    if remote and not node.raft_bind and found[own[0]] and not _external(found[own[0]]):
        text = f"node.peers: {own[0]} is a loopback address here, so other machines cannot reach"
        problems.append(Problem(f'{text} this node; set node.raft_bind = "*:{own[1]}"'))
    return problems + [
        Problem(f"node.peers: this machine has no route to {name} at {', '.join(ips)}")
        for name, ips in remote.items()
        if not any(map(_has_route, ips))
    ]


def _check_port(
    setting: str, bind: str, advertised: tuple[str, int], ips: Sequence[str]
) -> list[Problem]:
    """Report a port that listens on IPv4 but is advertised only on IPv6, or the reverse."""
    (host, port), ips = split_address(bind), _external(ips)
    family = _ONE_FAMILY.get(host)
    if family is None or port != advertised[1] or not ips or family in map(_family, ips):
        return []
    text = (
        f"{setting}: {bind} accepts only {_FAMILY_NAMES[family]}, but {advertised[0]} has only"
        f' {_FAMILY_NAMES[_family(ips[0])]} addresses; use "*:{port}", which accepts both'
    )
    # Another machine's address may be that of a proxy which translates between the two.
    return [Problem(text, is_error=any(map(_is_own, ips)))]


def _resolve(hosts: Iterable[str]) -> dict[str, list[str]]:
    """Return the IP addresses of each host, or none if its lookup fails or takes too long."""
    found: dict[str, list[str]] = {host: [] for host in hosts}

    def look_up(host: str) -> None:
        with suppress(OSError, UnicodeError):
            entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            found[host] = sorted({str(address[0]) for *_, address in entries})

    # Daemon threads, because a lookup cannot be cancelled and must not delay the exit.
    threads = [threading.Thread(target=look_up, args=(host,), daemon=True) for host in found]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + LOOKUP_S
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return found.copy()


def _external(ips: Sequence[str]) -> list[str]:
    """Omit loopback addresses, to which many systems resolve their own hostname."""
    return [ip for ip in ips if not is_loopback(ip)]


def _family(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def _is_own(ip: str) -> bool:
    return _source_for(ip) == ip


def _has_route(ip: str) -> bool:
    return _source_for(ip) is not None


def _source_for(ip: str) -> str | None:
    """The address from which this machine would reach `ip`. Connecting UDP sends no packet."""
    with suppress(OSError), socket.socket(_family(ip), socket.SOCK_DGRAM) as probe:
        probe.connect((ip, 1))
        return str(probe.getsockname()[0])
    return None
