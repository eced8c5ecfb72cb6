"""Finds the address on which a worker opens its private port."""

import asyncio
import contextlib
import ipaddress
import math
import socket
import sys
from collections.abc import Callable, Sequence
from typing import Final

from shard_coordinator.network.endpoints import LOCAL
from shard_coordinator.network.host_names import Address, host_name, host_name_of
from shard_coordinator.network.race import first_result
from shard_coordinator.network.transport import is_in_process

# IPV6_ADDR_PREFERENCES and IPV6_PREFER_SRC_PUBLIC. A temporary address would expire in a few days.
_PREFER_LASTING_ADDRESS: Final = 72, 2
_RETRY_S: Final = 1.0


async def wait_for_host(
    given: str | None,
    endpoints: Sequence[str],
    on_failure: Callable[[OSError], object],
    timeout_s: float = math.inf,
) -> str:
    """Return the host to listen on, once the network is up. Raises the last OSError in the end.

    A `given` host that this machine lacks may be a mistake, or may not be assigned yet. It counts
    as a mistake once there is a route to the nodes, and opening the port then says so.
    """
    loop = asyncio.get_running_loop()
    give_up_at = loop.time() + timeout_s
    while not (given and await _is_own(given)):
        try:
            found = await local_ip(endpoints)
        except OSError as error:
            if loop.time() >= give_up_at:
                raise
            on_failure(error)
            await asyncio.sleep(min(_RETRY_S, give_up_at - loop.time()))
        else:
            return given or found
    return given


async def _is_own(host: str) -> bool:
    try:
        for family, ip in await host_name(host).resolve():
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.bind(_socket_address(ip, 0))
    except OSError:
        return False
    return True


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
            probe.connect(_socket_address(ip, 1))
            return str(probe.getsockname()[0])
    raise OSError("the network is unreachable")


def _socket_address(ip: str, port: int) -> tuple[object, ...]:
    """Convert the interface of a link-local address, without asking a DNS server."""
    return socket.getaddrinfo(ip, port, flags=socket.AI_NUMERICHOST)[0][-1]
