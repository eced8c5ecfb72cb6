"""Finds the IP address on which a worker opens its private port by default."""

import contextlib
import ipaddress
import socket
import sys
from collections.abc import Sequence
from typing import Final

from shard_coordinator.network.endpoints import LOCAL
from shard_coordinator.network.host_names import Address, host_name_of
from shard_coordinator.network.race import first_result
from shard_coordinator.network.transport import is_in_process

# IPV6_ADDR_PREFERENCES and IPV6_PREFER_SRC_PUBLIC. A temporary address would expire in a few days.
_PREFER_LASTING_ADDRESS: Final = 72, 2


async def local_ip(endpoints: Sequence[str]) -> str:
    """Return this machine's address on the coordinator's network. Sends nothing to the nodes.

    It is a loopback address only if all nodes are on loopback. Raises OSError without a route.
    """
    urls = [url for url in endpoints if url != LOCAL and not is_in_process(url)]
    return await first_result(urls, _source_unless_loopback) or "127.0.0.1"


async def _source_unless_loopback(url: str) -> str | None:
    try:
        source = _source_ip(await host_name_of(url).resolve())
    except OSError as error:
        raise OSError(f"no route to the coordinator at {url}: {error.strerror or error}") from error
    return None if ipaddress.ip_address(source).is_loopback else source


def _source_ip(targets: Sequence[Address]) -> str:
    for family, ip in sorted(targets, key=lambda target: target.family):  # IPv4 first
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            if family == socket.AF_INET6 and sys.platform == "linux":
                with contextlib.suppress(OSError):  # a sandbox may not know the option
                    probe.setsockopt(socket.IPPROTO_IPV6, *_PREFER_LASTING_ADDRESS)
            # This asks no DNS server. It converts the interface of a link-local address.
            *_, target = socket.getaddrinfo(ip, 1, flags=socket.AI_NUMERICHOST)[0]
            probe.connect(target)
            return str(probe.getsockname()[0])
    raise OSError("the network is unreachable")
